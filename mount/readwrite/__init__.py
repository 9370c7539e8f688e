"""File access on a node of a cluster, which handles FUSE requests under cluster locks."""
