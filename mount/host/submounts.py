"""The places in a filesystem on which something is mounted, in any mount namespace that has a visible process."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from scoutfs.host.mount_table import MountEntry, mount_table


def mount_points_in(device: str) -> set[str]:
    """Return the paths of the mount points in the filesystem MAJOR:MINOR, from its root.  Asks that one nothing."""
    return {path for table in _tables() for path in covered_paths(table, device)}


def covered_paths(table: list[MountEntry], device: str) -> Iterator[str]:
    """Yield the paths, from the root of a filesystem, that the mounts of one table cover.  Pure."""
    parents = {entry.mount_id: entry for entry in table if entry.device == device}
    for entry in table:
        if entry.parent_id != entry.mount_id and (parent := parents.get(entry.parent_id)) is not None:
            yield parent.root.rstrip("/") + entry.target.removeprefix(parent.target.rstrip("/")).rstrip("/") or "/"


def _tables() -> Iterator[list[MountEntry]]:
    """Yield each different mount table.  That of a process shows only what is below its root."""
    views: set[tuple[str, str]] = set()
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        view = pid, ""
        with suppress(OSError):
            view = os.readlink(f"/proc/{pid}/ns/mnt"), os.readlink(f"/proc/{pid}/root")
        if view not in views:
            with suppress(OSError):
                yield mount_table(os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()))
                views.add(view)
