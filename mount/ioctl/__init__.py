"""Requests of programs by ioctl(2): permissions and operations.

They run in the event loop of the mount, through the same client as the other requests of the kernel.  A handler gets
the call and the fields of its argument, checks them in the original's order, and returns the result of ioctl(2).
"""
