"""Control of a running node: its state, options and counters as files in `.scoutfs`, and the socket for commands.

The modules:

    tree                              entry point: the files of `.scoutfs`
    state, metrics, health            their contents: the node's state, its metrics, and the cluster's health
    load, caller_load                 the load of all nodes, and of this node's users and programs
    running_options, volume_options   options of the mount and of the volume that can change while it runs
    filesystem                        these files as a pyfuse3 filesystem
    handlers, relay                   how the kernel's requests reach it
    control_dentry, root_guard        what keeps them reachable while the root directory cannot be read
    listener                          the socket for commands
"""
