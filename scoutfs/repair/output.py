"""Collection and sorting of the items for the rebuilt tree, along with its totals and search entries."""

import struct
from collections.abc import Iterator
from typing import NamedTuple

from scoutfs.format.keys import Key, Zone
from scoutfs.format.srch import SearchEntry
from scoutfs.host.sorter import Sorter

NEW_SEQ = 1
"""The seq of items that a repair creates or changes.  It is low, so that any later change supersedes them."""

_SEQ_END = 35
_MASK = 2**64 - 1
_THREE = struct.Struct(">QQQ")
_TOTAL = struct.Struct(">QQQQ")
_VALUE = struct.Struct("<QQ")


class NewItem(NamedTuple):
    """An item for the new tree.  `key` is in sort form."""

    key: bytes
    seq: int
    value: bytes


class NewItems:
    """Collector that accepts the items of the new tree in any order, and yields them sorted.

    seq_max: the highest valid seq; an item with a higher one gets `NEW_SEQ` instead
    """

    def __init__(self, seq_max: int) -> None:
        self._seq_max = seq_max
        self._items = Sorter()
        self._totals = Sorter()
        self._search = Sorter()
        self.greatest_seq = NEW_SEQ
        self.dropped_attributes = 0

    def item(self, key: Key, value: bytes, seq: int) -> None:
        """Add an item to the new tree."""
        if seq > self._seq_max:
            seq = NEW_SEQ
        self.greatest_seq = max(self.greatest_seq, seq)
        self._items.add(key.sort_bytes + seq.to_bytes(8, "big") + value)

    def total(self, name: tuple[int, int, int], value: int) -> None:
        """Add the value of an attribute to a total."""
        self._totals.add(_TOTAL.pack(*name, value & _MASK))

    def search_entry(self, hash: int, ino: int, id: int) -> None:
        """Add an entry to the new search file."""
        self._search.add(_THREE.pack(hash, ino, id))

    def search_entries(self) -> Iterator[SearchEntry]:
        """Yield the entries of the search files in order."""
        return (SearchEntry(*_THREE.unpack(record)) for record in self._search)

    def items(self) -> Iterator[NewItem]:
        """Yield all items in key order, including the totals.  Of items with the same key, only the first is kept."""
        self._add_totals()
        previous = b""
        for record in self._items:
            key = record[:27]
            if key != previous:
                previous = key
                yield NewItem(key, int.from_bytes(record[27:_SEQ_END], "big"), record[_SEQ_END:])

    def close(self) -> None:
        """Discard everything that was collected, including temporary files."""
        for sorter in (self._items, self._totals, self._search):
            sorter.close()

    def _add_totals(self) -> None:
        name: tuple[int, ...] = ()
        total = 0
        count = 0
        for record in self._totals:
            *found, value = _TOTAL.unpack(record)
            if tuple(found) != name:
                self._add_total(name, total, count)
                name = tuple(found)
                total = 0
                count = 0
            total = (total + value) & _MASK
            count += 1
        self._add_total(name, total, count)

    def _add_total(self, name: tuple[int, ...], total: int, count: int) -> None:
        if count:
            first, second, third = name
            self.item(Key(Zone.XATTR_TOTL, first, 0, second, third), _VALUE.pack(total, count), NEW_SEQ)
