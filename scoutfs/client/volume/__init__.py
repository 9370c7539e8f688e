"""Cluster locks, item cache and transactions of a node of a cluster (spec 04 §8, §9; spec 05)."""
