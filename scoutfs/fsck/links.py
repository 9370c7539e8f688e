"""Cross-references between inodes and indexes: directory entries, orphans, seqs, attributes (spec 06 §12)."""

import struct
from array import array
from bisect import bisect_left
from collections.abc import Hashable, Iterator
from typing import Any

from scoutfs.files.inode import Inode
from scoutfs.format.btree import BlockItem
from scoutfs.format.hashes import hash64
from scoutfs.format.keys import InodeIndexType, Key, Zone
from scoutfs.format.srch import SearchEntry
from scoutfs.fsck.forest import StoredTotal
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.reconcile import Reconciliation
from scoutfs.fsck.report import Report
from scoutfs.fsck.text import index_name, indx_text, name_text
from scoutfs.fsck.xattrs import CheckedXattr

_DIRENT = struct.Struct("<QQQB7x")
_ROOT = 1


class Links:
    """Checker that compares both sides of every cross-reference. Uses 4 MiB, plus 16 bytes per directory.

    If `agree` is False after a walk, call `begin_walk(details=True)`, walk again, and then call `report_all`. Search
    files are compared only if `srch_is_whole` is True.
    """

    def __init__(self) -> None:
        self.listings = Reconciliation()  # entries by name against entries by position
        self.backrefs = Reconciliation()  # entries by name against back-references
        self.index = Reconciliation()  # inodes against the meta_seq and data_seq indexes
        self.orphans = Reconciliation()  # inodes without links against orphan items
        self.indx = Reconciliation()  # .indx. attributes against the attribute index
        self.totals = Reconciliation(modulus=2**64)  # .totl. attributes against the stored sums
        self.numbers = Reconciliation(modulus=2**64)  # .totl. attributes against the stored counts
        self.srch = Reconciliation(modulus=2)  # .srch. attributes against the search files
        self._existing_srch: dict[Hashable, bytes] = {}
        self.srch_is_whole = True
        self._begin()

    def _begin(self) -> None:
        self._directories = array("Q")  # inode numbers in ascending order
        self._parents = array("Q")  # the parent of the directory at the same index
        self.inode_count = 0
        self.greatest_ino = 0
        self.has_root = False

    @property
    def _all(self) -> tuple[Reconciliation, ...]:
        fields = (self.listings, self.backrefs, self.index, self.orphans, self.indx, self.totals, self.numbers)
        return (*fields, self.srch) if self.srch_is_whole else fields

    @property
    def agree(self) -> bool:
        """True if all cross-references match."""
        return all(reconciliation.agrees for reconciliation in self._all)

    def begin_walk(self, *, details: bool) -> None:
        """Begin another walk. With `details`, it collects the individual mismatches."""
        if details:
            for reconciliation in self._all:
                reconciliation.begin_details()
        self._begin()

    def inode(self, inode: Inode) -> None:
        """Record an inode, along with the index and orphan items that it requires."""
        self.inode_count += 1
        self.greatest_ino = max(self.greatest_ino, inode.ino)
        self.has_root |= inode.ino == _ROOT and inode.is_directory
        self.index.add((InodeIndexType.META_SEQ, inode.meta_seq, inode.ino))
        if inode.is_regular:
            self.index.add((InodeIndexType.DATA_SEQ, inode.data_seq, inode.ino))
        if not inode.nlink:
            self.orphans.add(inode.ino)

    def directory(self, ino: int, parent: int) -> None:
        """Record a directory and its parent. Directories must be recorded in order of inode number."""
        self._directories.append(ino)
        self._parents.append(parent)

    def entry(self, directory: int, pos: int, value: bytes) -> None:
        """Record the item that indexes a directory entry by name."""
        self.listings.add((directory, pos, value))
        self.backrefs.add((directory, pos, value))

    def listing(self, directory: int, pos: int, value: bytes) -> None:
        """Record the item that indexes a directory entry by position."""
        self.listings.add((directory, pos, value), -1)

    def backref(self, directory: int, pos: int, value: bytes) -> None:
        """Record the item that indexes a directory entry by its target inode."""
        self.backrefs.add((directory, pos, value), -1)

    def attribute(self, ino: int, attribute: CheckedXattr) -> None:
        """Record the search entry, total and index item that an xattr's tags require."""
        if attribute.srch:
            entry = SearchEntry(hash64(attribute.name), ino, attribute.id)
            self.srch.add(entry)
            if self.srch.may_differ(entry):
                self._existing_srch[entry] = attribute.name
        if attribute.total is not None:
            self.totals.add(attribute.total, attribute.value)
            self.numbers.add(attribute.total, 1)
        if attribute.indx is not None:
            self.indx.add(attribute.indx)

    def item(self, item: BlockItem) -> None:
        """Record an item from an inode index, the orphan list or the attribute index."""
        key = item.key
        if key.zone == Zone.INODE_INDEX:
            self.index.add((key.type, key.second, key.third), -1)
        elif key.zone == Zone.ORPHAN:
            self.orphans.add(key.second, -1)
        else:
            self.indx.add(key, -1)

    def total(self, key: Key, total: StoredTotal) -> None:
        """Record the stored sum and count of a total."""
        name = (key.first, key.second, key.third)
        self.totals.add(name, -total.total)
        self.numbers.add(name, -total.number)

    def search_entry(self, entry: SearchEntry) -> None:
        """Record an entry from a search file. A second, identical entry marks the attribute as deleted."""
        self.srch.add(entry)

    def report_all(self, report: Report) -> None:
        """Report all mismatches that the detailed walk collected."""
        self._report_entries(report)
        self._report_indexes(report)
        for name, total, number in self._wrong_totals():
            where = "total {}.{}.{}".format(*name)
            report.add(Kind.TOTAL_WRONG, where, total=total, count=number)
        member: Any
        for member, weight in self.indx.differences().items():
            kind = Kind.INDX_MISSING if weight > 0 else Kind.INDX_STALE
            report.add(kind, "attribute index", entry=indx_text(member))
        for member in self.srch.differences() if self.srch_is_whole else ():
            attribute = self._existing_srch.get(member)
            where = f"inode {member.ino}"
            if attribute is None:
                report.add(Kind.SRCH_STALE, where, id=member.id, hash=member.hash)
            else:
                report.add(Kind.SRCH_MISSING, where, name=name_text(attribute), id=member.id)

    def report_directories(self, report: Report) -> None:
        """Report directories that are their own ancestors."""
        # The state of each directory: 0 if unvisited, 1 if on the current path, 2 if finished.
        state = bytearray(len(self._directories))
        for start in range(len(state)):
            path = []
            index: int | None = start
            while index is not None and not state[index]:
                state[index] = 1
                path.append(index)
                index = self._index(self._parents[index])
            if index is not None and state[index] == 1 and index in path:
                where = min(self._directories[place] for place in path[path.index(index) :])
                report.add(Kind.DIRECTORY_UNREACHABLE, f"inode {where}", parent=self._parents[self._index(where) or 0])
            for place in path:
                state[place] = 2

    def _index(self, ino: int) -> int | None:
        if ino == _ROOT:
            return None
        index = bisect_left(self._directories, ino)
        return index if index < len(self._directories) and self._directories[index] == ino else None

    def _report_entries(self, report: Report) -> None:
        places: dict[tuple[int, int], dict[bytes, list[bool]]] = {}
        # Each entry has four flags. Positive weights set the first two: missing by position, missing by inode. Negative
        # weights mean that it is missing by name, and set the last two: present by position, present by inode.
        member: Any
        for number, reconciliation in enumerate((self.listings, self.backrefs)):
            for member, weight in reconciliation.differences().items():
                directory, pos, value = member
                found = places.setdefault((directory, pos), {}).setdefault(value, [False] * 4)
                found[number + (0 if weight > 0 else 2)] = True
        for (directory, pos), copies in sorted(places.items()):
            name = name_text(next(iter(copies))[_DIRENT.size :])
            problem = "; ".join(sorted(_copy_text(value, found) for value, found in copies.items()))
            report.add(Kind.ENTRY_COPIES, f"directory {directory}", name=name, pos=pos, problem=problem)

    def _report_indexes(self, report: Report) -> None:
        member: Any
        for member, weight in self.index.differences().items():
            type_, seq, ino = member
            kind = Kind.INDEX_MISSING if weight > 0 else Kind.INDEX_STALE
            report.add(kind, f"inode {ino}", index=index_name(type_), seq=seq)
        for member, weight in self.orphans.differences().items():
            if weight > 0:
                report.add(Kind.ORPHAN_MISSING, f"inode {member}")
            else:
                report.add(Kind.ORPHAN_STALE, f"inode {member}", problem="it does not exist, or has a name")

    def _wrong_totals(self) -> Iterator[tuple[tuple[int, ...], int, int]]:
        totals: dict[Any, int] = {**self.totals.differences()}
        numbers: dict[Any, int] = {**self.numbers.differences()}
        for name in sorted({*totals, *numbers}):
            yield name, -_signed(totals.get(name, 0)), -_signed(numbers.get(name, 0))


def _copy_text(value: bytes, found: list[bool]) -> str:
    no_listing, no_backref, listing_only, backref_only = found
    ino, _, _, type_ = _DIRENT.unpack_from(value)
    what = f"inode {ino} of type {type_}, {name_text(value[_DIRENT.size :])}"
    if no_listing or no_backref:
        missing = " and ".join(
            text for text, missing in (("by its position", no_listing), ("by its inode", no_backref)) if missing
        )
        return f"is found by its name ({what}), but not {missing}"
    present = " and ".join(
        text for text, there in (("by its position", listing_only), ("by its inode", backref_only)) if there
    )
    return f"is found {present} ({what}), but not by its name"


def _signed(number: int) -> int:
    return number - 2**64 if number >= 2**63 else number
