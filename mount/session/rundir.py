"""Entries of a node in the run directory: the link by which daemons find it, and its control socket."""

import contextlib
import errno
import os
import secrets
from collections.abc import Callable
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import HostIdentity, live_mounts
from scoutfs.host.mount_table import mount_table
from scoutfs.host.paths import mount_name, mounts_directory, run_directory, sysfs_directory
from scoutfs.mount.control.tree import NAME

_ALL_ONES = 2**64 - 1
_ATTEMPTS = 100
_SOCKET_SUFFIX = ".socket"


def draw_rid(fsid: int, draw: Callable[[int], int] = secrets.randbits) -> int:
    """Return a random rid that is neither 0 nor all ones, and whose name is not in use on this host (spec 02 §9.1).

    Raises ScoutfsError (EIO) after a hundred unusable values.
    """
    directory = run_directory()
    rid = 0
    for _ in range(_ATTEMPTS):
        rid = draw(64)
        if rid not in (0, _ALL_ONES) and not (directory / mount_name(fsid, rid)).is_symlink():
            return rid
    raise ScoutfsError(f"no usable rid in {_ATTEMPTS} attempts; the last was {rid:#x}", errno.EIO)


def publish_link(fsid: int, rid: int, mount_point: str) -> Path:
    """Create the link to a node's control directory, and remove the links of dead nodes.  Raises OSError."""
    directory = run_directory()
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    remove_stale_links(directory)
    link = directory / mount_name(fsid, rid)
    link.symlink_to(Path(mount_point) / os.fsdecode(NAME))
    with contextlib.suppress(OSError):  # the directory may belong to another user
        sysfs_directory().mkdir(mode=0o755, exist_ok=True)
        (sysfs_directory() / link.name).symlink_to(link.readlink())
    return link


def remove_stale_links(directory: Path) -> None:
    """Remove the links and sockets of nodes that are neither running nor mounted.

    Links are never followed, because that would block if the mount process hangs.
    """
    records = list(live_mounts(mounts_directory(), HostIdentity.current().boot_id))
    alive = {mount_name(record.fsid, record.rid) for record in records}
    # A node without a record counts as alive while its directory is mounted, unless a recorded node is mounted there.
    mounted = {entry.target for entry in mount_table() if entry.is_scoutfs}
    unregistered = mounted - {record.mount_point for record in records}
    for path in sorted(directory.glob("f.*.r.*"), reverse=True):
        name = path.name.removesuffix(_SOCKET_SUFFIX)
        with contextlib.suppress(OSError):
            link = directory / name
            if name in alive:
                continue
            is_mounted = link.is_symlink() and str(link.readlink().parent) in unregistered
            if not is_mounted:
                remove(path)


def remove(path: Path) -> None:
    """Remove a node's link or socket, and the link of the same name in the sysfs stand-in."""
    for each in (sysfs_directory() / path.name, path):
        with contextlib.suppress(OSError):
            each.unlink()


def socket_path(link: Path) -> Path:
    """Return the path of the control socket that belongs to a node's link."""
    return link.with_name(link.name + _SOCKET_SUFFIX)


def private_directory() -> Path | None:
    """Return the socket directory for a user who cannot write to the run directory; None if there is none."""
    path = os.environ.get("XDG_RUNTIME_DIR", "")
    return Path(path) / "scoutfs" if path and os.path.isdir(path) else None
