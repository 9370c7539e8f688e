"""Follower of the meta_seq index, which keeps the marks of all inodes right.

Any thread of any host may mark a file without a lock.  A mark is itself a change of the inode, so a wrong one that a
race has left is corrected in the next pass.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from itertools import dropwhile
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.api import Description, MountedVolume, ScoutfsError
from scoutfs.archive import marks, quotas
from scoutfs.archive.lock_files import ROOT_INO
from scoutfs.archive.marks import PIN, RULE, SKIP, ArchiveState
from scoutfs.archive.volume import GONE, ArchivedVolume

DEPTH_MAX = 2048
"""Number of directories above a file that are followed for its path: as many as a path can have."""
DIRECTORIES_MAX, RULES_MAX = 8 * DEPTH_MAX, 200_000
"""Numbers of directories, and of the rules that apply in them, that one piece of work remembers."""
SAVE_INTERVAL = 10.0
"""Seconds between two notes of the position in the index."""

_log = logging.getLogger(__name__)


class ChangeFeed:
    """Inodes that have changed.  All transactions up to `cursor` are done, and some later ones."""

    def __init__(self, volume: MountedVolume, cursor: int = -1) -> None:
        self._volume, self.cursor, self._done = volume, cursor, set[int]()

    def poll(self) -> Iterator[list[int]]:
        """Yield the inodes of the new transactions in lists; each counts as done when the next one is requested."""
        stable, entries = self._volume.changes(self.cursor + 1)
        seen = set[int]()
        while entries:
            if inos := [ino for seq, ino in entries if seq not in self._done]:
                yield inos
            seq, ino = entries[-1]
            seen |= {entry.seq for entry in entries if entry.seq > stable}
            self.cursor = max(self.cursor, min(stable, seq - 1))
            if len(entries) < MountedVolume.CHANGES_MAX:
                break
            _, entries = self._volume.changes(*((seq + 1, 0) if seq in self._done else (seq, ino + 1)))
        self.cursor, self._done = max(self.cursor, stable), seen


class _Directory(NamedTuple):
    parent: int
    name: bytes
    rule: bytes
    meta_seq: int


class Ancestry:
    """Directories above files, cached for one piece of work."""

    def __init__(self, volume: MountedVolume) -> None:
        self._volume = volume
        self._directory = lru_cache(DIRECTORIES_MAX)(self._read)
        self._rules: dict[int, bytes] = {}
        """Nearest rule at or above each directory.  Without it, each file of a deep tree would cost its whole depth."""

    def above(self, ino: int) -> Iterator[tuple[int, _Directory]]:
        """Yield a directory and its parents."""
        for _ in range(DEPTH_MAX):
            if not ino:
                return
            yield ino, (found := self._directory(ino))
            ino = found.parent

    def path(self, file: Description) -> bytes:
        """Return the first path of a file, relative to the root."""
        parent, name = file.names[0] if file.names else (0, b"(deleted inode %d)" % file.inode.ino)
        return b"/".join([name, *(it.name for ino, it in self.above(parent) if ino != ROOT_INO)][::-1])

    def rule(self, file: Description) -> bytes:
        """Return the nearest rule.  A file with several names is pinned if one is, and skipped if all are."""
        rules = {self._rule_in(parent) for parent, _ in file.names}
        return file.xattrs.get(RULE) or (PIN if PIN in rules else SKIP if rules == {SKIP} else b"")

    def rule_holder(self, file: Description) -> bytes:
        """Return the path, relative to the root, of the file or directory that has the rule of a file."""
        for parent, _ in [] if RULE in file.xattrs else file.names:
            chain = list(dropwhile(lambda found: not found[1].rule, self.above(parent)))
            if chain and chain[0][1].rule == self.rule(file):
                return b"/".join(it.name for ino, it in reversed(chain) if ino != ROOT_INO)
        return self.path(file)

    def _rule_in(self, directory: int) -> bytes:
        """Return the nearest rule at or above a directory.  Descriptions of different times may form a cycle."""
        if len(self._rules) > RULES_MAX:
            self._rules.clear()
        rule, passed, ino = b"", set[int](), directory
        while ino and not rule and ino not in passed and ino not in self._rules:
            passed.add(ino)
            found = self._directory(ino)
            rule, ino = found.rule, found.parent
        rule = rule or self._rules.get(ino, b"")
        self._rules.update(dict.fromkeys(passed, rule))
        return rule

    def _read(self, ino: int) -> _Directory:
        found = self._volume.describe(ino, committed=True) or self._volume.describe(ino)
        if found is None:
            return _Directory(0, b"(deleted)", b"", 0)
        parent, name = found.names[0] if found.names else (0, b"(deleted)")
        return _Directory(parent, name, found.xattrs.get(RULE, b""), found.inode.meta_seq)


class FileMarker(Ancestry):
    """Writer of marks, for one piece of work."""

    def __init__(self, volume: ArchivedVolume) -> None:
        super().__init__(volume)
        self._archived = volume
        self._kinds = quotas.counted_kinds(volume)
        policy = volume.stored_policy
        self.basis = [self._kinds, policy and [policy.archive, policy.release_min_size]]
        """Settings on which the marks of all files depend."""

    def state(self, file: Description) -> ArchiveState:
        """Return the state of a file."""
        return marks.state_of(file, self._archived.policy, self.rule(file))

    def mark(self, file: Description, changes: Mapping[bytes, bytes | None] = MappingProxyType({})) -> bool:
        """Correct the marks of a file; return True if anything was written.

        changes: further attributes, which are set only if the file still has its version
        """
        if not file.inode.nlink or file.inode.ino in self._archived.own_inos:
            return False
        xattrs = {name: value for name, value in {**file.xattrs, **changes}.items() if value is not None}
        changed, policy = file._replace(xattrs=xattrs), self._archived.stored_policy
        wanted = quotas.quota_marks(self._volume, changed, self._kinds)
        if policy and file.inode.is_regular:
            wanted |= marks.archive_marks(changed, policy, self.rule(changed), int(self._archived.clock.now()))
        try:
            if new := marks.differences(file.xattrs, {**wanted, **changes}):
                self._volume.set_hidden(file.inode.ino, new, file.inode.data_version if changes else 0)
        except ScoutfsError as error:
            if error.errno not in GONE:
                raise
            return False
        return bool(new)


class Scanner:
    """Marker of the inodes that have changed since the position in the volume's notes."""

    def __init__(self, volume: ArchivedVolume) -> None:
        note = volume.note("scan")
        self._volume = volume
        self._basis = note.get("basis")
        self._feed = ChangeFeed(volume, note.get("cursor", -1))
        self._caught_up_at = note.get("time", 0)
        self._saved_at = float("-inf")

    def run(self) -> None:
        """Make one pass, and commit its marks."""
        volume = self._volume
        volume.refresh()
        marker = FileMarker(volume)
        if marker.basis != self._basis:
            self._basis = marker.basis
            self._feed = ChangeFeed(volume)
            self._caught_up_at = 0
        has_marked = False
        for inos in self._feed.poll():
            for file in readable_files(volume, inos):
                with skipping_damage(volume, file.inode.ino):
                    has_marked |= marker.mark(file)
            if volume.clock.uptime() - self._saved_at > SAVE_INTERVAL:
                self._save(self._caught_up_at)
        now = volume.clock.now()
        if has_marked or abs(now - self._caught_up_at) > SAVE_INTERVAL:
            self._save(now)
            volume.sync()

    def _save(self, caught_up_at: float) -> None:
        self._volume.set_note("scan", basis=self._basis, cursor=self._feed.cursor, time=caught_up_at)
        self._saved_at = self._volume.clock.uptime()
        self._caught_up_at = caught_up_at


def readable_files(volume: ArchivedVolume, inos: Iterable[int]) -> Iterator[Description]:
    """Yield the committed descriptions of those inodes that exist; a damaged one is logged and left out."""
    for ino, found in volume.describe_all(inos):
        if isinstance(found, ScoutfsError):
            report_damage(volume, ino, found)
        elif found is not None:
            yield found


def report_damage(volume: ArchivedVolume, ino: int, error: ScoutfsError) -> None:
    """Log that an inode cannot be read.  Raises ScoutfsError if the fault is not that of this inode."""
    volume.refresh()
    _log.warning("%s: inode %d was skipped: %s", volume.name, ino, error)


@contextmanager
def skipping_damage(volume: ArchivedVolume, ino: int) -> Iterator[None]:
    """Log and suppress EIO for one inode, so that it does not hold up the others."""
    try:
        yield
    except ScoutfsError as error:
        if error.errno != errno.EIO:
            raise
        report_damage(volume, ino, error)
