"""Commands that create a volume, or modify one that is not mounted.

The modules:

    mkfs, prepare_empty_data_device   commands that format devices
    change_fencing, change_format_version, change_intent_log, change_kernel_hosts, change_quorum_config
                                      commands that change one setting
    check_fencing, trim, undo         commands that test reservations, discard free blocks, and revert a repair
    super_blocks                      shared code for changing superblocks
    contents, live_mounts             checks that a device holds nothing else, and that no node uses it
    fencing_method                    the choice between reservations and the fence daemon
    crashed_nodes                     crashed nodes that no server can recover until the slots change
"""
