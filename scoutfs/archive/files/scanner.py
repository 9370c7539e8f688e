"""The scanner, which follows the meta_seq index and keeps the marks of all inodes up to date.

Any thread on any host may mark a file without a lock.  Writing a mark is itself a change to the inode, so if a race
leaves a wrong mark, the next pass visits the inode again and corrects it.
"""

import errno
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from itertools import dropwhile
from typing import NamedTuple

from scoutfs.api import Description, MountedVolume, ScoutfsError
from scoutfs.archive.files import marks, quotas
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.files.marks import PIN, RULE, SKIP, ArchiveState
from scoutfs.archive.files.volume import GONE, ArchivedVolume

DEPTH_MAX = 2048
"""Maximum number of ancestors followed to build a path.  No path within PATH_MAX has more."""
DIRECTORIES_MAX = 8 * DEPTH_MAX
"""Maximum number of directories that an `Ancestry` caches."""
RULES_MAX = 200_000
"""Maximum number of directories for which an `Ancestry` caches the effective pin or skip rule."""
SAVE_INTERVAL = 60.0
"""Seconds between saves of the scanner's position while inodes change but no mark does.  A save costs a commit."""

_log = logging.getLogger(__name__)


class ChangeFeed:
    """Stream of changed inodes from the meta_seq index.  `cursor` is the seq up to which all have been delivered."""

    def __init__(self, volume: MountedVolume, cursor: int = -1) -> None:
        self._volume = volume
        self.cursor = cursor
        self._done = set[int]()
        """Seqs above `cursor` that were already delivered while an earlier transaction was still open."""

    def poll(self) -> Iterator[list[int]]:
        """Yield lists of the inodes changed since the last poll.  A list counts as done once the next is requested."""
        stable, entries = self._volume.changes(self.cursor + 1)
        seen = set[int]()
        while entries:
            inos = [ino for seq, ino in entries if seq not in self._done]
            if inos:
                yield inos
            seq, ino = entries[-1]
            seen |= {entry.seq for entry in entries if entry.seq > stable}
            self.cursor = max(self.cursor, min(stable, seq - 1))
            if len(entries) < MountedVolume.CHANGES_MAX:
                break
            if seq in self._done:
                _, entries = self._volume.changes(seq + 1, 0)
            else:
                _, entries = self._volume.changes(seq, ino + 1)
        self.cursor = max(self.cursor, stable)
        self._done = seen


def has_changes_after(volume: ArchivedVolume, cursor: int) -> bool:
    """Return True if an inode has changed after the seq `cursor`, so that a later position is worth saving.

    The archiver's own files do not count.  Otherwise each save would be the reason for the next one.
    """
    return any(ino not in volume.own_inos for _, ino in volume.changes(cursor + 1)[1])


class _Directory(NamedTuple):
    parent: int
    name: bytes
    rule: bytes
    meta_seq: int


class Ancestry:
    """Short-lived cache of files' ancestor directories, used to find paths and inherited pin or skip rules."""

    def __init__(self, volume: MountedVolume) -> None:
        self._volume = volume
        self._directory = lru_cache(DIRECTORIES_MAX)(self._read)
        self._rules: dict[int, bytes] = {}
        """Effective rule of each directory.  Without this cache, every file would need a walk up to the root."""

    def above(self, ino: int) -> Iterator[tuple[int, _Directory]]:
        """Yield (inode number, directory) for a directory and each of its ancestors."""
        for _ in range(DEPTH_MAX):
            if not ino:
                return
            found = self._directory(ino)
            yield ino, found
            ino = found.parent

    def path(self, file: Description) -> bytes:
        """Return the first path of a file, relative to the root."""
        parent, name = file.names[0] if file.names else (0, b"(deleted inode %d)" % file.inode.ino)
        ancestors = [directory.name for ino, directory in self.above(parent) if ino != ROOT_INO]
        return b"/".join([*reversed(ancestors), name])

    def rule(self, file: Description) -> bytes:
        """Return the rule (PIN, SKIP or b"") that a file has itself or inherits from its nearest ancestor with one.

        A file with several hard links is pinned if any of them is pinned, and skipped only if all are skipped.
        """
        inherited = {self._rule_in(parent) for parent, _ in file.names}
        if own := file.xattrs.get(RULE):
            return own
        if PIN in inherited:
            return PIN
        return SKIP if inherited == {SKIP} else b""

    def rule_holder(self, file: Description) -> bytes:
        """Return the path, relative to the root, of the file or ancestor on which the file's effective rule is set."""
        if RULE in file.xattrs:
            return self.path(file)
        for parent, _ in file.names:
            chain = list(dropwhile(lambda found: not found[1].rule, self.above(parent)))
            if chain and chain[0][1].rule == self.rule(file):
                return b"/".join(it.name for ino, it in reversed(chain) if ino != ROOT_INO)
        return self.path(file)

    def _rule_in(self, directory: int) -> bytes:
        """Return a directory's effective rule.  Ancestors are read at different times, so they may form a cycle."""
        if len(self._rules) > RULES_MAX:
            self._rules.clear()
        rule = b""
        passed = set[int]()
        ino = directory
        while ino and not rule and ino not in passed and ino not in self._rules:
            passed.add(ino)
            found = self._directory(ino)
            rule = found.rule
            ino = found.parent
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
    """Short-lived helper that computes and writes the marks of files."""

    def __init__(self, volume: ArchivedVolume) -> None:
        super().__init__(volume)
        self._archived = volume
        self._kinds = list(volume.limits().kinds)
        policy = volume.stored_policy
        # Version 0.3.0 had no index of trees and no marks for metadata, so its scans do not count if there are limits.
        additions = [marks.TREES, "metadata"] if self._kinds else []
        self.basis = [self._kinds, policy and [policy.archive, policy.release_min_size], *additions]
        """Settings on which the marks of all files depend."""

    def state(self, file: Description) -> ArchiveState:
        """Return the state of a file."""
        return marks.state_of(file, self._archived.policy, self.rule(file))

    def mark(self, file: Description, changes: Mapping[bytes, bytes | None] = frozendict()) -> bool:
        """Correct the marks of a file; return True if anything was written.

        changes: additional xattrs to set or remove; they are applied only if the data version is unchanged
        """
        xattrs = {name: value for name, value in {**file.xattrs, **changes}.items() if value is not None}
        changed = file._replace(xattrs=xattrs)
        if not marks.is_tracked(changed) or file.inode.ino in self._archived.own_inos:
            return False
        policy = self._archived.stored_policy
        wanted = quotas.quota_marks(self._volume, changed, self._kinds)
        if policy and file.inode.is_regular:
            wanted |= marks.archive_marks(changed, policy, self.rule(changed), int(self._archived.clock.now()))
        new = marks.differences(file.xattrs, {**wanted, **changes})
        try:
            if new:
                self._volume.set_hidden(file.inode.ino, new, file.inode.data_version if changes else 0)
        except ScoutfsError as error:
            if error.errno not in GONE:
                raise
            return False
        return bool(new)


class Scanner:
    """Job that updates the marks of changed inodes, resuming from the position saved in the note `scan`."""

    def __init__(self, volume: ArchivedVolume) -> None:
        note = volume.note("scan")
        self._volume = volume
        self._basis = note.get("basis")
        self._feed = ChangeFeed(volume, note.get("cursor", -1))
        self._caught_up_at = note.get("time", 0)
        self._saved_at = float("-inf")

    def run(self) -> None:
        """Update the marks of all inodes changed since the last run, and commit them."""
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
            if volume.clock.uptime() - self._saved_at > SAVE_INTERVAL and self._is_note_behind():
                self._save(self._caught_up_at)
        now = volume.clock.now()
        is_due = abs(now - self._caught_up_at) > SAVE_INTERVAL
        if has_marked or (is_due and self._is_note_behind()):
            self._save(now)
            volume.sync()
        elif is_due:
            self._caught_up_at = now

    def _is_note_behind(self) -> bool:
        note = self._volume.note("scan")
        return not note.get("time") or note["basis"] != self._basis or has_changes_after(self._volume, note["cursor"])

    def _save(self, caught_up_at: float) -> None:
        self._volume.set_note("scan", basis=self._basis, cursor=self._feed.cursor, time=caught_up_at)
        self._saved_at = self._volume.clock.uptime()
        self._caught_up_at = caught_up_at


def readable_files(volume: ArchivedVolume, inos: Iterable[int]) -> Iterator[Description]:
    """Yield the committed description of each inode that exists.  Damaged inodes are logged and skipped."""
    for ino, found in volume.describe_all(inos):
        if isinstance(found, ScoutfsError):
            report_damage(volume, ino, found)
        elif found is not None:
            yield found


def report_damage(volume: ArchivedVolume, ino: int, error: ScoutfsError) -> None:
    """Log that an inode is unreadable.  Raises ScoutfsError instead if the whole volume has failed."""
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
