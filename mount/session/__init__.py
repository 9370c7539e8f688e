"""Lifecycle of a mount process: checks, startup, dispatch of FUSE requests, rejoining and shutdown."""
