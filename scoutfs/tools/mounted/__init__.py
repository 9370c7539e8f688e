"""Commands that operate on a mounted volume through the kernel module's ioctl interface.

The modules:

    release, stage, punch_offline, move_blocks, data_versions
                                   commands for the contents of archived files
    data_waiting, data_wait_err    commands for the programs that wait for them
    get_attr_x, set_attr_x, setattr, list_hidden_xattrs
                                   commands for attributes
    get_allocated_inos, get_referring_entries
                                   commands for inode numbers and names
    quota_add, quota_del, quota_list, quota_restore, quota_wipe
                                   commands for quota rules
    statfs, sync, resize_devices   commands for the whole volume
    arguments, many_files          shared options, and the processing of lists of files
    attributes, quotas             shared parts of the commands for attributes and for quota rules
"""
