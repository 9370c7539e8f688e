"""Client side of the ioctl(2) interface, through which commands control a mounted volume (spec 06 §6, §11.3)."""
