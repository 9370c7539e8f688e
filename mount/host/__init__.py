"""The mount process's interfaces to the operating system.

The modules:

    syscalls                       mounting, unmounting, and the node's calls on its own mount
    fuseblk, loop_devices          mounts of the type fuseblk, and the devices that they require
    sync_page                      the dirty page of such a device, through which older kernels pass on sync(2)
    access_mode                    whether the mount is currently `ro` or `noatime`
    submounts                      what is mounted below the volume, in all mount namespaces
    utab                           libmount's record of mount options
    daemonize                      the move into the background, and the log
    privileges, malloc             process settings for shortages and for large buffers
    programs                       helper programs that make blocking calls
    direct_replies, reply_writer   replies to direct reads, and the helper program that writes them
"""
