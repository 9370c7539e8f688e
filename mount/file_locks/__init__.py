"""FUSE side of flock(2) and fcntl(2) locks: request handlers, late releases, omitted arguments, and lost locks."""
