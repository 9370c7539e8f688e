"""A mount as a node of its cluster: its slot and role, shared keys, its key on the devices, fences while it leaves."""
