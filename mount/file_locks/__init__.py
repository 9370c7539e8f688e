"""Locks of flock(2) and fcntl(2) as FUSE passes them on: requests, late releases, and the arguments that it omits."""
