"""Volumes that a command line names by paths on a mount of this host."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.host.mount_table import MountEntry, metadata_path, mount_of, mount_table
from scoutfs.host.paths import absolute
from scoutfs.ioctl.client import MountedPath

COMMIT_TIMEOUT = 5.0
"""Seconds that a command waits for a mount to commit its changes, before it shows an older state."""


class Operand(NamedTuple):
    """Word of a command line that names a file on a mount.

    given: the word
    local: path on this host
    path: path from the root of the volume
    """

    given: bytes
    local: bytes
    path: bytes


class Mounted(NamedTuple):
    """Mount with the files that a command line names.

    point: mount point of the root of the volume, if it is visible
    metadata: metadata device, None for a volume on one device
    has_changes: it is a writable mount of this project, which is asked because its devices lack the latest changes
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
    """Return the mount of the path `first`, and the files that it and the other words name; None if it has no mount.

    If all other words are paths on the same mount, each word is a file, as for the commands of the system.  Otherwise
    the other words are paths below `first`.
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
    has_changes = entry.is_scoutfs and "ro" not in entry.options.split(",")
    # A mount of a volume on one device reports the same device twice.
    return Mounted(point, entry.source, None if metadata == entry.source else metadata, operands, has_changes)


def commit(mounted: Mounted) -> None:
    """Commit what this mount has changed, and what other mounts have changed in the named files.

    Reports on standard error if that takes too long.  Mounts that write nothing are left out.
    """
    thread = threading.Thread(target=_commit, args=(mounted,), daemon=True)
    thread.start()
    thread.join(COMMIT_TIMEOUT)
    if thread.is_alive():
        reason = "it is not responding"
        with contextlib.suppress(OSError):
            reason = Path(mounted.point, ".scoutfs", "waiting").read_text().strip() or reason
        text = f"the most recent changes on {mounted.point} may be missing"
        print(f"scoutfs: {text}: {reason}", file=sys.stderr)


def _commit(mounted: Mounted) -> None:
    with contextlib.suppress(ScoutfsError), MountedPath(mounted.point) as volume:
        for operand in mounted.operands:
            # This takes a lock, for which other mounts commit.
            with contextlib.suppress(OSError):
                os.lstat(operand.local)
        volume.commit()


def _place(mounts: list[MountEntry], word: str) -> _Place | None:
    # Do not follow a symbolic link that is itself on a mount, which may block; follow one that leads to a mount.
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
    """Return the metadata device of a mount: from the options of a kernel mount, or from a control file."""
    if path := metadata_path(options):
        return path
    try:
        text = Path(point, ".scoutfs", "mount_options", "metadev_path").read_text(errors="surrogateescape")
    except OSError:
        return None
    return text.strip() or None
