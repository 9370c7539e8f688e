"""Requests of programs, by ioctl(2) and on a Unix socket: permissions and operations.

They run in the event loop of the mount, through the same client as the requests of the kernel.
"""
