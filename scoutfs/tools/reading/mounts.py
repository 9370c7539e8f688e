"""Mapping of paths on a local mount to the volume's devices, for the commands that read the devices directly."""

import contextlib
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.format import ioctl as abi
from scoutfs.host.mount_table import MountEntry, metadata_path, mount_of, mount_table
from scoutfs.host.paths import absolute
from scoutfs.ioctl.client import MountedPath

COMMIT_TIMEOUT = 5.0
"""Seconds that a command waits for a node to commit before it falls back to showing an older state."""


class Operand(NamedTuple):
    """A command-line operand that names a file on a mount.

    given: the operand as it was typed
    local: the file's path on this host
    path: the file's path relative to the root of the volume
    """

    given: bytes
    local: bytes
    path: bytes


class Mounted(NamedTuple):
    """A local mount, together with the files on it that the command line names.

    point: the mount point of the volume's root, if that is visible
    data: the data device
    metadata: the metadata device, or None for a single-device volume
    has_changes: True for a user-space node of a cluster, which may show uncommitted changes
    """

    point: str
    data: str
    metadata: str | None
    operands: list[Operand]
    has_changes: bool


class _Place(NamedTuple):
    mount: MountEntry
    operand: Operand


def on_mount(first: str, others: Sequence[bytes] = ()) -> Mounted | None:
    """Return the mount that contains the path `first`, or None if the path is not on ScoutFS.

    The result also lists the files that the operands name.  If all of `others` are on the same mount, every operand
    names a file, as for ls(1).  Otherwise `first` is the base directory for the operands that are not on that mount.
    """
    try:
        mounts = mount_table()
    except OSError:
        return None
    place = _place(mounts, first)
    if place is None:
        return None
    entry = place.mount
    same: list[Operand | None] = []
    for word in others:
        other = _place(mounts, os.fsdecode(word))
        same.append(other.operand if other is not None and other.mount.device == entry.device else None)
    operands = [found or _below(place.operand, word) for found, word in zip(same, others)]
    if all(same):
        operands.insert(0, place.operand)
    # A bind mount of a directory has no control files: use the mount of the root.
    point = next((mount.target for mount in mounts if mount.device == entry.device and mount.root == "/"), entry.target)
    metadata = _metadata_of(point, entry.options)
    has_changes = entry.is_scoutfs and "norecovery" not in _control_text(point, "options").split(",")
    # A mount of a volume on one device reports the same device twice.
    return Mounted(point, entry.source, None if metadata == entry.source else metadata, operands, has_changes)


def commit(mounted: Mounted, *, all_logs: bool = False) -> str:
    """Commit this node's changes, and other nodes' changes to the named files, so that they are on the devices.

    Returns a message if that takes too long, and otherwise an empty string.
     A mount that cannot commit is silently skipped.

    all_logs: also commit all changes that other nodes have synced, and raise the stable seq above them
    """
    thread = threading.Thread(target=_commit, args=(mounted, all_logs), daemon=True)
    thread.start()
    thread.join(COMMIT_TIMEOUT)
    if thread.is_alive():
        reason = "it is not responding"
        with contextlib.suppress(OSError):
            reason = Path(mounted.point, ".scoutfs", "waiting").read_text().strip() or reason
        return f"the most recent changes on {mounted.point} may be missing: {reason}"
    return ""


def _commit(mounted: Mounted, all_logs: bool) -> None:
    with contextlib.suppress(ScoutfsError), MountedPath(mounted.point) as volume:
        for operand in mounted.operands:
            # lstat takes a cluster lock, which makes any other node that has changed the file commit.
            with contextlib.suppress(OSError):
                os.lstat(operand.local)
        volume.commit()
        if all_logs:
            volume.call(abi.STATFS_MORE)  # the only query that does this for any user


def _place(mounts: list[MountEntry], word: str) -> _Place | None:
    # Try the path as written first: following a link on the mount could block.  Then follow links that lead to a mount.
    for resolve in (absolute, os.path.realpath):
        local = resolve(word)
        mount = mount_of(local, mounts)
        if mount is not None and (mount.is_scoutfs or mount.type == "scoutfs"):
            below = local[len(mount.target.rstrip("/")) :]
            path = mount.root.rstrip("/") + below or "/"
            return _Place(mount, Operand(*map(os.fsencode, (word, local, path))))
    return None


def _below(directory: Operand, word: bytes) -> Operand:
    local, path = (above.rstrip(b"/") + b"/" + word.lstrip(b"/") for above in (directory.local, directory.path))
    return Operand(word, local, path)


def _metadata_of(point: str, options: str) -> str | None:
    """Return a mount's metadata device, from the kernel module's mount options or from a control file, or None."""
    return metadata_path(options) or _control_text(point, "mount_options/metadev_path") or None


def _control_text(point: str, name: str) -> str:
    """Return the contents of a mount's control file, or an empty string if it cannot be read."""
    try:
        return Path(point, ".scoutfs", name).read_text(errors="surrogateescape").strip()
    except OSError:
        return ""
