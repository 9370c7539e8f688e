"""Cluster locks, item cache and transactions of a read-write node (spec 04 §8, §9; spec 05)."""
