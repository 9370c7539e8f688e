"""The server's changes to the volume (log trees, merges, free space, node records), and how they are committed."""
