"""Definitions of cluster locks that clients and servers share: modes, messages and key ranges (spec 05 §1, §2)."""
