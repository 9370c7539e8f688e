"""File access on a read-write node, which handles FUSE requests under cluster locks."""
