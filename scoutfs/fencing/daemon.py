"""Detection of the fence daemon, which holds a lock on a file in its host's run directory while it runs.

Nothing else reveals that the daemon is missing, and nodes need to know so they can warn that a failover would stall.
"""

import errno
import fcntl
import os
from collections.abc import Iterable
from pathlib import Path

from scoutfs.host.addresses import is_local
from scoutfs.host.paths import run_directory

_NAME = "fenced.lock"


def announce(directory: Path | None = None) -> int:
    """Lock the daemon's file for the rest of this process's life, and return the descriptor.  Raises OSError."""
    directory = directory or run_directory()
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    # Other users must not be able to open the file, or they could lock it and pose as the daemon.
    fd = os.open(directory / _NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    fcntl.flock(fd, fcntl.LOCK_SH)  # at worst, this waits for a node's `is_running` check to finish
    return fd


def is_running(directory: Path | None = None) -> bool:
    """Return True if a fence daemon is running on this host, or if this user has no way to check."""
    try:
        fd = os.open((directory or run_directory()) / _NAME, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError as error:
        return error.errno != errno.ENOENT
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(fd)
    return False


def is_needed(own: str, members: Iterable[str]) -> bool:
    """Return True if this host needs a fence daemon, because some quorum members are on other hosts.

    own: this node's IP address; the result is False unless it belongs to this host
    members: the IP addresses of the members
    """
    return is_local(own) and not all(map(is_local, members))


def address_file(request: Path) -> Path:
    """Return the path of the address file in a fence request's directory.

    The file has one of two names (spec 07 §6.2).
    """
    file = request / "inet_addr"
    return file if os.path.exists(file) else request / "ipv4_addr"
