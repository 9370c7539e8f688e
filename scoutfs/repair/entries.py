"""Repair of directory entries from their three copies: by name, by position and by inode (spec 06 §3)."""

import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Set
from enum import IntEnum
from itertools import chain, groupby
from typing import NamedTuple

from scoutfs.format.btree import BlockItem
from scoutfs.format.dirent import FIRST_POS, NAME_MAX, DirentType, is_possible_name
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.host.sorter import Sorter
from scoutfs.repair.output import NEW_SEQ, NewItems
from scoutfs.repair.suspect_inodes import AffectedFiles, Doubts, Reason
from scoutfs.repair.table import ROOT, InodeTable

LOST_FOUND = b"lost+found"
"""Name of the directory in the root into which inodes without a name are linked."""

_DIRENT = struct.Struct("<QQQB7x")
_RECORD = struct.Struct(">QQBQQ")
_POS_MAX = 1 << 62
_MASK = 2**64 - 1
_ANY_INODE = 0


class Copy(IntEnum):
    """One of the three items that store a directory entry: keyed by name, by position, or by target inode."""

    NAME = 0
    LISTING = 1
    LINK = 2
    DELETION = 3
    """Not a copy, but the item in a log tree that deletes one."""


class FoundEntry(NamedTuple):
    """A directory entry that links `ino` as `name`, at position `pos` in `directory`."""

    directory: int
    pos: int
    ino: int
    name: bytes
    seq: int


class Entries:
    """Collector for all surviving copies of directory entries, which it reconciles and writes to the new tree.

    Call `add` for every copy, then `resolve`, then `write`.

    doubts: inodes whose items may be outdated
    deleted: those of them that are known to be deleted
    """

    def __init__(
        self, table: InodeTable, output: NewItems, doubts: Doubts, deleted: Set[int], named: AffectedFiles
    ) -> None:
        self._table = table
        self._output = output
        self._doubts = doubts
        self._deleted = deleted
        self._named = named
        self._copies = Sorter()  # all copies, by directory and position
        self._entries = Sorter()  # the entries that `resolve` has chosen
        self._newest: dict[int, int] = {}  # for each directory in `doubts`, the seq of its newest entry
        self._displaced: list[FoundEntry] = []  # chosen entries that need a new position
        self.dropped = 0
        """Number of entries dropped, mostly because their inode is lost or is a directory that has another name."""
        self.renamed = 0
        """Number of entries renamed because their name was illegal or a duplicate."""
        self.lost_found: int | None = None
        """The inode named lost+found in the root, if any.  It is not necessarily a directory."""
        self._taken: set[tuple[int, bytes]] = set()  # (directory, name) of the entries that `free_name` must avoid

    def add(self, directory: int, pos: int, copy: Copy, item: BlockItem) -> None:
        """Add one copy of a directory entry.  If the item's key and value disagree on a field, the key is trusted."""
        ino = item.key.first if copy is Copy.LINK else int.from_bytes(item.value[:8], "little")
        # Sort later positions first: if two entries have the same name, the later one replaced the earlier one.
        self._copies.add(_RECORD.pack(directory, _MASK - pos, copy, ino, item.seq) + name_in(item))

    def add_deletion(self, item: BlockItem) -> None:
        """Take note of a deletion item, if it deletes a copy of a directory entry."""
        key = item.key
        match key.zone, key.type:
            case Zone.FS, FsType.DIRENT:
                directory, pos, ino = key.first, key.third, _ANY_INODE
            case Zone.FS, FsType.READDIR:
                directory, pos, ino = key.first, key.second, _ANY_INODE
            case Zone.FS, FsType.LINK_BACKREF:
                directory, pos, ino = key.second, key.third, key.first
            case _:
                return
        self._copies.add(_RECORD.pack(directory, _MASK - pos, Copy.DELETION, ino, item.seq))

    def missing_directories(self) -> list[int]:
        """Return the directories that are lost, but that surviving inodes still refer back to."""
        missing = []
        for directory, group in groupby(self._copies, key=lambda record: record[:8]):
            ino = int.from_bytes(directory, "big")
            if self._table.find(ino) is None and any(copies[-1][0] is Copy.LINK for copies in self._positions(group)):
                missing.append(ino)
        return missing

    def resolve(self) -> None:
        """Choose the entry for each directory position from its copies, dropping those that cannot be kept."""
        for _, group in groupby(self._copies if self._doubts else (), key=lambda record: record[:8]):
            for _, entry in chain.from_iterable(self._positions(group)):
                if entry.ino in self._doubts and self._table.is_directory(entry.ino):
                    self._newest[entry.ino] = max(self._newest.get(entry.ino, 0), entry.seq)
        for directory, group in groupby(self._copies, key=lambda record: record[:8]):
            if self._table.is_directory(int.from_bytes(directory, "big")):
                self._resolve_directory(self._positions(group))
            else:
                for copies in self._positions(group):
                    self._drop(copies[-1][1])
        self._copies.close()

    def write(self) -> None:
        """Write all three items of each chosen entry, break directory cycles, and update the link counts."""
        cyclic = set(map(self._least_certain, self._table.cycles()))
        for record in self._entries:
            entry = _unpacked(record)[1]
            if entry.ino in cyclic:
                index = self._table.find(entry.ino)
                assert index is not None
                self._table.parents[index] = 0
                self._drop(entry)
            else:
                self._write(entry)
        for entry in self._displaced:
            self.append(entry.directory, entry.ino, entry.name)
        self._entries.close()

    def unnamed(self) -> list[int]:
        """Return the inodes that have no name but were not deleted, and so belong in lost+found."""
        table = self._table
        found = []
        for index, ino in enumerate(table.inos):
            is_directory = table.kind(index) is DirentType.DIR
            has_name = table.parents[index] if is_directory else table.links[index]
            if ino == ROOT or has_name:
                continue
            if not table.is_unlinked(index) or (is_directory and table.last_pos[index]):
                found.append(ino)
        return found

    def free_name(self, directory: int, name: bytes) -> bytes:
        """Return `name` if it is unused in `directory`, otherwise the first unused `name~N`.  Call `write` first.

        Works only for the name `LOST_FOUND` in the root, and for the names in that directory.
        """
        return _unused(name, lambda candidate: (directory, candidate) in self._taken)

    def append(self, directory: int, ino: int, name: bytes) -> None:
        """Add an entry at the end of a directory."""
        index = self._table.find(directory)
        assert index is not None
        pos = max(self._table.last_pos[index] + 1, FIRST_POS)
        self._write(FoundEntry(directory, pos, ino, name, NEW_SEQ))

    def _positions(self, records: Iterator[bytes]) -> Iterator[list[tuple[Copy, FoundEntry]]]:
        """Yield the surviving copies of each entry of a directory, skipping entries that appear to have been unlinked.

        Two copies are stored with the directory and one with the target inode.  An entry counts as unlinked if its
        copies survive on only one side, and that side may be outdated while the other side is known to be current.
        """
        for _, group in groupby(map(_unpacked, records), key=lambda copy: copy[1].pos):
            copies = self._current(list(group))
            if not copies:
                continue
            first, entry = copies[0]
            last, _ = copies[-1]
            is_one_sided = first is Copy.LINK or last is not Copy.LINK
            if is_one_sided:
                if first is Copy.LINK:
                    has, lacks = entry.ino, entry.directory
                else:
                    has, lacks = entry.directory, entry.ino
                if has in self._doubts and lacks not in self._doubts:
                    continue
            yield copies

    def _current(self, items: list[tuple[Copy, FoundEntry]]) -> list[tuple[Copy, FoundEntry]]:
        """Return the copies at one position, except those that are left only because a newer item was lost.

        Another item of the entry then proves that it was deleted, or that an exchange has given it another inode.
        """
        copies = [item for item in items if item[0] is not Copy.DELETION]
        if not any(entry.directory in self._doubts or entry.ino in self._doubts for _, entry in copies):
            return copies
        seqs: dict[int, int] = {}
        for _, entry in copies:
            seqs[entry.ino] = max(seqs.get(entry.ino, 0), entry.seq)
        newest = max(seqs.values())
        deleted = {entry.ino for copy, entry in items if copy is Copy.DELETION and entry.seq >= newest}
        return [
            (copy, entry)
            for copy, entry in copies
            if seqs[entry.ino] == newest
            and deleted.isdisjoint((entry.ino, _ANY_INODE))
            and self._deleted.isdisjoint((entry.ino, entry.directory))
        ]

    def _least_certain(self, cycle: Mapping[int, int]) -> int:
        """Return the directory with the oldest entry that may be outdated, which it can be only if both ends are."""
        suspects = [ino for ino, parent in cycle.items() if ino in self._newest and parent in self._doubts]
        return min(suspects, key=self._newest.__getitem__, default=min(cycle))

    def _drop(self, entry: FoundEntry) -> None:
        self.dropped += 1
        if self._table.find(entry.ino) is None:
            self._named.add_lost(entry.ino, entry.directory, entry.name)
        else:
            self._named.add(entry.ino, Reason.CHANGED_NAME)

    def _resolve_directory(self, positions: Iterator[list[tuple[Copy, FoundEntry]]]) -> None:
        """Keep the entries of one directory.  Illegal and duplicate names come last, so they displace no other name."""
        name_hashes: set[int] = set()
        misnamed = []
        for copies in positions:
            entry = self._chosen(copies)
            if entry is None:
                self._drop(copies[0][1])
            elif entry.name != _legal(entry.name) or hash(entry.name) in name_hashes:
                misnamed.append(entry)
            else:
                name_hashes.add(hash(entry.name))
                self._keep(entry)
        for entry in misnamed:
            name = _unused(_legal(entry.name), lambda candidate: hash(candidate) in name_hashes)
            name_hashes.add(hash(name))
            self.renamed += 1
            self._named.add(entry.ino, Reason.CHANGED_NAME)
            self._keep(entry._replace(name=name))

    def _keep(self, entry: FoundEntry) -> None:
        if entry.directory == ROOT and entry.name == LOST_FOUND:
            self.lost_found = entry.ino
        if FIRST_POS <= entry.pos < _POS_MAX:
            self._entries.add(_RECORD.pack(entry.directory, _MASK - entry.pos, 0, entry.ino, entry.seq) + entry.name)
        else:
            self._displaced.append(entry)

    def _chosen(self, copies: list[tuple[Copy, FoundEntry]]) -> FoundEntry | None:
        """Return the version of a directory entry on which most copies agree, or None if no copy is usable.

        A copy is unusable if its inode is lost, or is a directory that cannot have this parent or has moved on.
        """
        votes = Counter((entry.ino, entry.name) for _, entry in copies)
        for _, entry in sorted(copies, key=lambda copy: (-votes[copy[1].ino, copy[1].name], copy[0])):
            index = self._table.find(entry.ino)
            if index is None or entry.ino == ROOT:
                continue
            if self._table.kind(index) is DirentType.DIR:
                if self._table.parents[index] or entry.ino == entry.directory:
                    continue
                if max(other.seq for _, other in copies) < self._newest.get(entry.ino, 0):
                    continue
                self._table.parents[index] = entry.directory
            if len(votes) > 1 and votes[entry.ino, entry.name] == 1:
                self._named.add(entry.ino, Reason.CHANGED_NAME)
            return entry
        return None

    def _write(self, entry: FoundEntry) -> None:
        table = self._table
        parent = table.find(entry.directory)
        index = table.find(entry.ino)
        assert parent is not None
        assert index is not None
        kind = table.kind(index)
        if kind is DirentType.DIR:
            table.links[parent] += 1
            table.parents[index] = entry.directory
        else:
            table.links[index] += 1
        table.sizes[parent] += len(entry.name)
        table.last_pos[parent] = max(table.last_pos[parent], entry.pos)
        if entry.directory == self.lost_found or (entry.directory == ROOT and entry.name.startswith(LOST_FOUND)):
            self._taken.add((entry.directory, entry.name))
        hash_ = dirent_name_hash(entry.name)
        value = _DIRENT.pack(entry.ino, hash_, entry.pos, kind) + entry.name
        for key in (
            Key(Zone.FS, entry.directory, FsType.DIRENT, hash_, entry.pos),
            Key(Zone.FS, entry.directory, FsType.READDIR, entry.pos),
            Key(Zone.FS, entry.ino, FsType.LINK_BACKREF, entry.directory, entry.pos),
        ):
            self._output.item(key, value, entry.seq)


def name_in(item: BlockItem) -> bytes:
    """Return the name in a copy of a directory entry."""
    return item.value[_DIRENT.size :]


def _legal(name: bytes) -> bytes:
    """Return `name` if it is a legal file name, otherwise a similar name that is."""
    if name and is_possible_name(name):
        return name
    return name.replace(b"/", b"_").replace(b"\0", b"_") if name.strip(b".") else b"_"


def _unused(name: bytes, is_taken: Callable[[bytes], bool]) -> bytes:
    """Return `name` if it is not taken, otherwise the first such `name~N`, with `name` shortened to make it fit."""
    candidate = name
    number = 0
    while is_taken(candidate):
        number += 1
        candidate = name[: NAME_MAX - 8] + b"~%d" % number
    return candidate


def _unpacked(record: bytes) -> tuple[Copy, FoundEntry]:
    directory, pos, copy, ino, seq = _RECORD.unpack_from(record)
    return Copy(copy), FoundEntry(directory, _MASK - pos, ino, record[_RECORD.size :], seq)
