"""State that the server keeps only in memory: cluster locks, and the inodes that nodes have open."""
