"""Check for claims on a file."""

import fcntl


def can_lock(path):
    """Return True if no process of this host claims the file."""
    with open(path, "rb") as probe:
        try:
            fcntl.flock(probe, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True
