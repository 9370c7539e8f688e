"""The ioctl(2) interface: permission checks and request handlers.

Handlers run in the event loop of the mount process and use the same client as other FUSE requests.  Each one receives
the `Call` and the fields of the ioctl's argument, validates them in the same order as the kernel module, and returns
the result of ioctl(2).  In the arguments, `rows` is the address of the caller's buffer and `room` is its capacity.

The modules:

    requests             entry point: the handler and the permission check of each ioctl
    call                 the context of one call
    caller, workers      access to the calling thread, and the processes that may block on it
    inodes, attributes   ioctls for the items and the attributes of an inode
    archive, by_number   ioctls for offline data, and those that address a file by inode number
    indexes, volume      ioctls for the indexes, and for the whole volume
    recalls              the relay that tells archivers about waiting requests
"""
