"""Presence of the fence daemon: it holds the lock of a file in the run directory of its host while it runs.

Without this, mounts could not warn that a failover will wait: a daemon that does not run leaves no other trace.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterable
from pathlib import Path

from scoutfs.host.addresses import is_local
from scoutfs.host.paths import run_directory

_NAME = "fenced.lock"


def announce(directory: Path | None = None) -> int:
    """Lock the file for the rest of the process, and return its descriptor.  Raises OSError."""
    directory = directory or run_directory()
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    # not readable by other users: a lock of theirs would look like a daemon
    fd = os.open(directory / _NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    fcntl.flock(fd, fcntl.LOCK_SH)  # waits at most for the end of `is_running` in a mount
    return fd


def is_running(directory: Path | None = None) -> bool:
    """Return False if no fence daemon runs on this host; users who cannot know it get True."""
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
    """Return True if one of the members is on another host than the member with the address `own`.

    False if `own` belongs to another host itself, because that member cannot run here.
    """
    return is_local(own) and not all(map(is_local, members))


def address_file(request: Path) -> Path:
    """Return the file with the address in the directory of a fence request; it has one of two names (spec 07 §6.2)."""
    file = request / "inet_addr"
    return file if os.path.exists(file) else request / "ipv4_addr"
