"""Changes of the volume by a server: log trees, merges, free space, the records of mounts, and their commit."""
