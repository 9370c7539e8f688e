"""Requests of commands to a mount: by ioctl(2), and the protocol of the socket (spec 06 §6, §11.3)."""
