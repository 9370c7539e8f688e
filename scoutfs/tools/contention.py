"""The part of `scoutfs locks` and `scoutfs top` that names the files for whose cluster locks hosts compete.

A node counts revocations by lock, not by file.  A lock moves when a writer changes an inode under it, so the most
recently changed inodes are the likely cause.  They are read from the committed trees, which adds no contention.
"""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scoutfs.archive.files.lock_files import FOLDER
from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.isolated import Isolated
from scoutfs.host.quoting import shown
from scoutfs.ioctl.mounted_volume import Description, MountedVolume
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.tools.quorum.control import optional_text

PATHS_MAX = 8
"""Maximum number of paths that are shown for a lock."""
RECENT_NS = 60 * 10**9
"""Nanoseconds before the latest change under a lock within which other changes count as causes too."""
TIMEOUT = 5.0
"""Seconds after which the search for paths is given up."""

_REMEDY = """\
Use the paths of each lock from one host only.  If they are unrelated, give them separate locks: stop their programs,
copy each file or directory with 'cp -a' on the host that uses it, and rename the copy to replace the original."""


def contended_locks(control: Path, root: Path) -> list[dict[str, Any]]:
    """Return the locks that a node reports as contended, each with its `paths`, or the `error` that hides them.

    control, root: the node's control directory, and its mount point
    """
    metrics = json.loads(optional_text(control / "metrics") or "{}")
    locks: list[dict[str, Any]] = metrics.get("locks", {}).get("contended", [])
    return PathSearch(root, locks).result() if locks else []


class PathSearch:
    """A search for the paths of contended locks, which runs in a child process.  Raises ScoutfsError.

    root: the mount point
    locks: objects with `first_ino`, which is None for the rename lock
    """

    def __init__(self, root: Path, locks: list[dict[str, Any]]) -> None:
        self._locks = locks
        self._child = Isolated(str(root), _with_paths, root, locks)
        self._deadline = time.monotonic() + TIMEOUT

    @property
    def has_ended(self) -> bool:
        """True if `result` would return at once."""
        return self._child.has_ended or time.monotonic() >= self._deadline

    def result(self) -> list[dict[str, Any]]:
        """Return the locks, each with its `paths`, or the `error` that hides them.  Call this exactly once."""
        try:
            return self._child.result(self._deadline)
        except ScoutfsError as error:
            return [lock | {"paths": [], "error": str(error)} for lock in self._locks]


def is_of_archiver(lock: dict[str, Any], root: Path) -> bool:
    """Return True if a result of `PathSearch` has only paths of the archiver's own files."""
    folder = shown(bytes(root / FOLDER))
    return bool(lock["paths"]) and all(Path(path).is_relative_to(folder) for path in lock["paths"])


def lock_subject(first: int | None) -> str:
    """Return what the lock with this `first_ino` covers."""
    return "moving directories" if first is None else f"inodes {first} to {first + LOCK_GROUP - 1}"


def contention_lines(locks: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the report on the result of `contended_locks`."""
    for lock in locks:
        first = lock["first_ino"]
        subject = lock_subject(first)
        yield f"Hosts contend for the cluster lock for {subject}: {lock['revocations']} revocations in the last minute."
        yield from (f"    {path}" for path in lock["paths"])
        if first is None:
            yield "    The volume has one such lock.  Move directories to other parents on one host only."
        elif lock["error"]:
            yield f"    The paths are unknown: {lock['error']}"
    if any(lock["first_ino"] is not None for lock in locks):
        yield _REMEDY


def _with_paths(root: Path, locks: list[dict[str, Any]]) -> list[dict[str, Any]]:
    results = []
    with MountedVolume(root) as volume:
        for lock in locks:
            changed = [] if lock["first_ino"] is None else _last_changed(volume, lock["first_ino"])
            paths = [shown(bytes(root / path)) for each in changed if (path := _path(volume, each)) is not None]
            results.append(lock | {"paths": sorted(paths), "error": None})
    return results


def _last_changed(volume: MountedVolume, first: int) -> list[Description]:
    described = volume.describe_all(range(max(first, ROOT_INO), first + LOCK_GROUP))
    found = [each for _, each in described if isinstance(each, Description) and each.inode.nlink]
    found.sort(key=lambda each: -each.inode.ctime)
    return [each for each in found[:PATHS_MAX] if found[0].inode.ctime - each.inode.ctime < RECENT_NS]


def _path(volume: MountedVolume, found: Description | None) -> Path | None:
    """Return an inode's first path from the root, or None if it was removed or moved meanwhile."""
    names: dict[int, str] = {}
    while found is not None and found.names and found.inode.ino not in names:
        parent, name = found.names[0]
        names[found.inode.ino] = os.fsdecode(name)
        found = volume.describe(parent, committed=True)
    return Path(*reversed(names.values())) if found is not None and found.inode.ino == ROOT_INO else None
