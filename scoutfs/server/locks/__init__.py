"""State that a server keeps only in memory: cluster locks, and the inodes that mounts have open."""
