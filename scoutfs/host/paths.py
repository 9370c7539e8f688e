"""Locations of the files that the nodes on this host share with each other and with daemons."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from scoutfs.errors import ScoutfsError

KERNEL_DIRECTORY = Path("/sys/fs/scoutfs")
"""The sysfs directory in which the kernel module has a control directory for each of its mounts."""


def sync_directory(directory: str | Path) -> None:
    """Write the entries of a directory to stable storage; raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def file_type(path: Path, *, follow: bool = True) -> int | None:
    """Return the type of a file, such as `stat.S_IFDIR`, or None if the path leads to none.

    Raises OSError if that cannot be determined.  `Path.exists`, `Path.is_dir` and their relatives return False then, so
    with them a file on a failing mount seems to be missing.
    """
    try:
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow).st_mode)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return None
        raise


def run_directory() -> Path:
    """Return `/run/scoutfs` or SCOUTFS_RUN_DIR, which holds a link to each node's control directory."""
    return Path(os.environ.get("SCOUTFS_RUN_DIR") or "/run/scoutfs")


def sysfs_directory() -> Path:
    """Return the directory that `scoutfs run` presents as `KERNEL_DIRECTORY`.  It holds only the control links."""
    return run_directory() / "sysfs"


def mounts_directory() -> Path:
    """Return `/var/lib/scoutfs/mounts`, in which each node on this host keeps a locked file.

    SCOUTFS_STATE_DIR overrides `/var/lib/scoutfs`.  Non-root users get `$XDG_STATE_HOME/scoutfs` instead (by default
    under `~/.local/state`), or `/var/tmp/scoutfs-UID` if they have no home directory.
    """
    given = os.environ.get("SCOUTFS_STATE_DIR")
    if given:
        return Path(given) / "mounts"
    system = Path("/var/lib/scoutfs")
    uid = os.geteuid()
    home = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")) / "scoutfs"
    temporary = Path(f"/var/tmp/scoutfs-{uid}")
    # Test for ownership rather than for uid 0, because root in a user namespace does not own the system directories.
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
    """Return `f.FFFFFF.r.RRRRRR`, the short name of a node in messages and directory names (spec 02 §9.1)."""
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
    """Resolve a directory once, and yield a path to it that bypasses its parents.  Raises OSError.

    While a node is waiting for the lock on its root directory, each path walk through that root takes 0.2 s.
    """
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _owner(path: Path) -> int | None:
    """Return the owner of a path or, if it does not exist, of its nearest existing ancestor."""
    for each in (path, *path.parents):
        with contextlib.suppress(OSError):
            return each.stat().st_uid
    return None
