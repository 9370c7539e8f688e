"""The ioctl(2) interface: permission checks and request handlers.

Handlers run in the event loop of the mount process and use the same client as other FUSE requests.  Each one receives
the `Call` and the fields of the ioctl's argument, validates them in the same order as the kernel module, and returns
the result of ioctl(2).  In the arguments, `rows` is the address of the caller's buffer and `room` is its capacity.
"""
