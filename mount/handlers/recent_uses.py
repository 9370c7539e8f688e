# cython: annotation_typing=False, auto_pickle=False
"""A node's memory of how its programs have used files (docs/internals/design.md#access-times).  Pure.

A *use* is a series of opens for reading that overlap or follow each other closely.  Times are seconds since 1970.
"""

from __future__ import annotations

from collections import OrderedDict

from scoutfs.files.inode_item import InodeItem
from scoutfs.format.uses import FileUse
from scoutfs.host.memory import scaled
from scoutfs.mount.handlers.volume_scans import Pass, VolumeScans

GAP = 1.0
"""Seconds after the last close within which an open still belongs to the same use."""
OPENS_MAX = 4
"""Opens after which a use that has lasted for `GAP` is over.  A scan may open a file a few times, but not in a loop."""
LONGEST = 1800.0
"""Seconds after which a file that stays open begins a new use."""
REPEATED_WITHIN = 7 * 86400.0
"""Maximum seconds between two uses of a file that counts as used repeatedly."""
TABLE_MAX = scaled(50_000)
"""Maximum number of files in each of the two tables."""


class _Use:
    """Use of a file; see `FileUse`.  It is void if its pass turns out to be a scan.

    stored: time of an earlier use that only the atime shows, or 0
    """

    def __init__(self, began: float, stored: float, in_pass: Pass | None, earlier: _Use | None) -> None:
        self.began = began
        self.ended = began
        self.stored = stored
        self.in_pass = in_pass
        self.earlier = earlier
        self.opens = 1
        self.atime: int | None = None
        """The inode's atime at the latest open."""


class RecentUses:
    """Latest uses of files.  Those that were used repeatedly have a table of their own, which a scan leaves alone."""

    def __init__(self) -> None:
        self.scans = VolumeScans()
        self._once = OrderedDict[int, _Use]()
        self._repeated = OrderedDict[int, _Use]()
        self._handles: dict[int, int] = {}
        self._open_since: dict[int, float] = {}
        """For each file in `_handles`, the time from which `LONGEST` counts."""

    def get(self, ino: int, *, is_open: bool) -> FileUse:
        """Return what is known about a file.  Only the caller knows about handles that do not count as readers."""
        use = _valid(self._repeated.get(ino) or self._once.get(ino))
        scanned = int(self.scans.scanned)
        if use is None:
            return FileUse(is_open, scanned=scanned)
        return FileUse(is_open, int(use.began), int(use.ended), int(_previous(use)), scanned)

    def opened(self, inode: InodeItem, now: float, is_new: bool = False, uid: int = 0) -> None:
        """Record a handle that can read.  The one that has created the file counts only if it stays open."""
        ino = inode.ino
        handles = self._handles.get(ino, 0)
        self._handles[ino] = handles + 1
        if not handles:
            self._open_since[ino] = now
        if is_new:
            return
        use = self._repeated.get(ino) or self._once.get(ino)
        atime = inode.atime
        if use is None:
            # rsync and tar leave an atime after the mtime, but only a read leaves one after the ctime.
            was_read = atime > inode.ctime and atime / 1e9 > self.scans.scanned + GAP
            use = self._begin(ino, now, atime / 1e9 if was_read else 0.0, self.scans.add(uid, None, now))
        elif 0 <= now - use.began < (LONGEST if use.opens < OPENS_MAX else GAP) and (handles or now - use.ended <= GAP):
            use.opens += 1
        else:
            use = self._begin(ino, now, 0.0, self.scans.add(uid, use.in_pass, now))
        use.atime = atime

    def closed(self, ino: int, now: float) -> None:
        """Record the end of a handle for which `opened` was called."""
        handles = self._handles.pop(ino) - 1
        if handles:
            self._handles[ino] = handles
        else:
            del self._open_since[ino]
        use = self._repeated.get(ino) or self._once.get(ino)
        if use is not None:
            use.ended = now

    def renew(self, now: float) -> list[int]:
        """Begin new uses for the files that have stayed open for long enough, and return those."""
        inos = [ino for ino, since in self._open_since.items() if not 0 <= now - since < LONGEST]
        for ino in inos:
            self._begin(ino, now, 0.0, None)
        return inos

    def forget(self, ino: int, now: float, atime: int | None = None) -> None:
        """Forget how a file was used until now, unless a backup program has merely put its `atime` back."""
        use = self._repeated.get(ino) or self._once.get(ino)
        if use is not None and atime is not None and use.atime == atime:
            return
        self._once.pop(ino, None)
        self._repeated.pop(ino, None)
        if ino in self._open_since:
            self._open_since[ino] = now

    def _begin(self, ino: int, now: float, stored: float, in_pass: Pass | None) -> _Use:
        last = _valid(self._repeated.pop(ino, None) or self._once.pop(ino, None))
        if last is not None:
            # Two earlier uses are enough, in case the new one becomes void.
            last.earlier = _valid(last.earlier)
            if last.earlier is not None:
                last.earlier.earlier = None
        use = _Use(now, stored, in_pass, last)
        previous = _previous(use)
        table = self._repeated if previous and now - previous <= REPEATED_WITHIN else self._once
        table[ino] = use
        if len(table) > TABLE_MAX:
            table.popitem(last=False)
        self._open_since[ino] = now
        return use


def _valid(use: _Use | None) -> _Use | None:
    """Return the latest use that is not part of a scan, beginning with `use`."""
    while use is not None and use.in_pass is not None and use.in_pass.is_scan:
        use = use.earlier
    return use


def _previous(use: _Use) -> float:
    """Return the start of the use before `use`, or 0."""
    earlier = _valid(use.earlier)
    previous = use.stored if earlier is None else earlier.began
    return previous if 0 < previous < use.began else 0.0  # a program can set any atime
