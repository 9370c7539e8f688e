"""Copies of directory entries that have reappeared, because the newer items were in a lost leaf of a log tree."""

import struct

from scoutfs.format.btree import BlockItem, ItemFlag
from scoutfs.format.dirent import DirentType
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.repair.entries import Copy, Entries
from scoutfs.repair.output import NewItems
from scoutfs.repair.suspect_inodes import AffectedFiles, Doubts, Ranges
from scoutfs.repair.table import ROOT, InodeTable

POS = 2
ALL = Copy.NAME, Copy.LISTING, Copy.LINK
IN_DIRECTORY = Copy.NAME, Copy.LISTING


class Namespace:
    """The directories 1 to 9 and the files 10 and 11, of which `doubts` may be outdated and `deleted` are gone."""

    def __init__(self, doubts: set[int], deleted: frozenset[int] = frozenset()) -> None:
        table = InodeTable()
        for ino in sorted(set(range(ROOT, 12)) - deleted):
            table.add(ino, DirentType.DIR if ino < 10 else DirentType.REG)
        suspects = Doubts()
        suspects.add(Ranges((Key(Zone.FS, ino), Key(Zone.FS, ino, 255)) for ino in doubts))
        self._output = NewItems(100)
        self.entries = Entries(table, self._output, suspects, deleted, AffectedFiles())

    def add(self, directory: int, ino: int, seq: int, copies: tuple[Copy, ...] = ALL) -> None:
        value = struct.pack("<Q24x", ino) + b"name"
        for copy in copies:
            self.entries.add(directory, POS, copy, BlockItem(Key(Zone.FS, ino), value, seq, 0, 0, 0, 0, 0, 0, 0))

    def delete_link(self, directory: int, ino: int, seq: int) -> None:
        key = Key(Zone.FS, ino, FsType.LINK_BACKREF, directory, POS)
        self.entries.add_deletion(BlockItem(key, b"", seq, ItemFlag.DELETION, 0, 0, 0, 0, 0, 0))

    def resolved(self) -> set[tuple[int, int]]:
        """Return (directory, inode) for each entry that a repair keeps."""
        self.entries.resolve()
        self.entries.write()
        keys = (Key.from_sort_bytes(item.key) for item in self._output.items())
        return {(key.second, key.first) for key in keys if key.type == FsType.LINK_BACKREF}


def test_two_old_copies_do_not_outvote_an_exchange():
    names = Namespace({2})
    names.add(2, 10, 5, IN_DIRECTORY)
    names.add(2, 11, 6, (Copy.LINK,))
    assert names.resolved() == {(2, 11)}


def test_one_deletion_item_removes_all_older_copies():
    names = Namespace({2, 10})
    names.add(2, 10, 5, IN_DIRECTORY)
    names.delete_link(2, 10, 6)
    assert names.resolved() == set()


def test_an_older_deletion_item_removes_nothing():
    """The file was exchanged twice."""
    names = Namespace({2, 10})
    names.add(2, 10, 7, IN_DIRECTORY)
    names.delete_link(2, 10, 6)
    assert names.resolved() == {(2, 10)}


def test_a_directory_stays_at_its_newest_place():
    names = Namespace({2, 4})
    names.add(2, 4, 5)
    names.add(3, 4, 6, IN_DIRECTORY)
    assert names.resolved() == {(3, 4)}


def test_a_cycle_is_cut_at_an_entry_that_may_be_outdated():
    names = Namespace({3, 4})
    for directory, ino, seq in ((2, 3, 5), (3, 4, 6), (4, 2, 7)):
        names.add(directory, ino, seq)
    assert names.resolved() == {(2, 3), (4, 2)}


def test_an_old_link_does_not_bring_back_a_deleted_directory():
    names = Namespace({2, 10}, frozenset({2}))
    names.add(2, 10, 5, (Copy.LINK,))
    assert names.entries.missing_directories() == []
