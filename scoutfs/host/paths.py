"""Paths of files that mounts of this host share with daemons and with each other."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from scoutfs.errors import ScoutfsError

KERNEL_DIRECTORY = Path("/sys/fs/scoutfs")
"""Directory with the control directories of the mounts of the kernel module."""


def sync_directory(directory: str | Path) -> None:
    """Write the entries of a directory to stable storage; raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def run_directory() -> Path:
    """Return `/run/scoutfs`, which has a link to the control directory of each mount; SCOUTFS_RUN_DIR overrides it."""
    return Path(os.environ.get("SCOUTFS_RUN_DIR") or "/run/scoutfs")


def sysfs_directory() -> Path:
    """Return the directory that `scoutfs run` shows as `KERNEL_DIRECTORY`: it has those links, and nothing else."""
    return run_directory() / "sysfs"


def mounts_directory() -> Path:
    """Return `/var/lib/scoutfs/mounts`, which has a locked file for each mount.

    SCOUTFS_STATE_DIR overrides `/var/lib/scoutfs`.  Users other than root have `$XDG_STATE_HOME/scoutfs` instead, by
    default in `~/.local/state`, or `/var/tmp/scoutfs-UID` if they have no home directory.
    """
    if given := os.environ.get("SCOUTFS_STATE_DIR"):
        return Path(given) / "mounts"
    system, uid = Path("/var/lib/scoutfs"), os.geteuid()
    home = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")) / "scoutfs"
    temporary = Path(f"/var/tmp/scoutfs-{uid}")
    # the root of a user namespace does not own the directories of the system
    if uid in (_owner(system), _owner(system.parent)):
        return system / "mounts"
    if home.is_absolute() and _owner(home) == uid:
        return home / "mounts"
    with contextlib.suppress(OSError):
        temporary.mkdir(mode=0o700, exist_ok=True)
        if temporary.lstat().st_uid == uid:
            return temporary / "mounts"
    return system / "mounts"


def mount_name(fsid: int, rid: int) -> str:
    """Return `f.FFFFFF.r.RRRRRR`, the name of a mount in messages and directories (spec 02 §9.1)."""
    return f"f.{fsid >> 40:06x}.r.{rid >> 40:06x}"


def absolute(path: str) -> str:
    """Return an absolute path like `os.path.abspath`.

    Raises ScoutfsError for a relative path if the working directory was deleted.
    """
    try:
        return os.path.abspath(path)
    except OSError as error:
        text = f"{path}: the working directory was deleted: use an absolute path, or change the directory"
        raise ScoutfsError(text, error.errno or 0) from error


@contextlib.contextmanager
def walked_once(directory: Path) -> Iterator[Path]:
    """Yield a path of a directory that does not lead through its parents.  Raises OSError.

    Each walk through the root directory of a mount takes a fifth of a second while the mount waits for its lock.
    """
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _owner(path: Path) -> int | None:
    """Return the owner of a path, or of its nearest ancestor that exists."""
    for each in (path, *path.parents):
        with contextlib.suppress(OSError):
            return each.stat().st_uid
    return None
