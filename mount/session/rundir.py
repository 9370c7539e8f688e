"""Entries of a mount in the run directory: the link for daemons, and the control socket."""

from __future__ import annotations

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
    """Return a random rid: neither 0 nor all ones, nor one whose name is in use on this host (spec 02 §9.1).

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
    """Create the link to the control directory of a mount, and remove those of dead mounts.  Raises OSError."""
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
    """Remove the links and sockets of mounts that are neither alive nor attached.

    Links are not followed: the process of a mount may hang.
    """
    records = list(live_mounts(mounts_directory(), HostIdentity.current().boot_id))
    alive = {mount_name(record.fsid, record.rid) for record in records}
    # an unregistered mount is found by its mount point, unless that belongs to a registered one now
    mounted = {entry.target for entry in mount_table() if entry.is_scoutfs}
    unregistered = mounted - {record.mount_point for record in records}
    for path in sorted(directory.glob("f.*.r.*"), reverse=True):
        name = path.name.removesuffix(_SOCKET_SUFFIX)
        with contextlib.suppress(OSError):
            link = directory / name
            if name not in alive and not (link.is_symlink() and str(link.readlink().parent) in unregistered):
                remove(path)


def remove(path: Path) -> None:
    """Remove the link or the socket of a mount."""
    for each in (sysfs_directory() / path.name, path):
        with contextlib.suppress(OSError):
            each.unlink()


def socket_path(link: Path) -> Path:
    """Return the path of the control socket for the link of a mount."""
    return link.with_name(link.name + _SOCKET_SUFFIX)


def private_directory() -> Path | None:
    """Return the directory for sockets of a user without write access to the run directory, None if there is none."""
    path = os.environ.get("XDG_RUNTIME_DIR", "")
    return Path(path) / "scoutfs" if path and os.path.isdir(path) else None
