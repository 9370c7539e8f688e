"""Cluster-wide flock(2) and fcntl(2) locks: the lock table, and the pure node and server logic (spec 07 §8)."""
