"""A node's background work: merging log trees, compacting search files and deleting unlinked inodes."""
