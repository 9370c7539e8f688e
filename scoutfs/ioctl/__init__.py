"""Requests of commands to a mount, by ioctl(2) (spec 06 §6, §11.3)."""
