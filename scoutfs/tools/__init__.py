"""The subcommands of `scoutfs`, the standalone tools, and the helpers that they share.

The modules:

    commands                       entry point: the table of all commands

    offline/                       commands that create a volume, or change an unmounted one
    reading/                       commands that read files from the devices
    mounted/                       commands that send ioctls to a mount
    indexes/                       commands that query the volume-wide indexes
    archive/, cluster/, fsck/, metrics/, print/, quorum/, status/, top/
                                   one command each
    confirm_dead, counters, key, label, locks, member, quota, run
                                   one smaller command each
    fenced                         the fence daemon
    fence_table, fence_agents      its table of hosts, and the agents that switch them off

    parser, arguments              the shared parser, and errors in the style of the kernel module's tool
    contention                     the paths for whose cluster locks hosts compete
    host_names, quorum_slots       addresses and slots on the command line
    times, path_lists              points in time, and lists of paths
    wrong_paths                    errors for a device given in place of a mount, or the reverse
    json_output, progress          JSON and progress bars in the output
"""
