"""Locks of flock(2) and fcntl(2) across mounts: their table, and the pure parts of mount and server (spec 07 §8)."""
