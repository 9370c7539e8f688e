"""Commands that operate on a mounted volume through the kernel module's ioctl interface."""
