"""Records of a node's intent log, and the 4 KiB pages that hold them (spec 07 §13)."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from construct import Bytes, Int8ul, Int16ul, Int32ul, Int64sl, Int64ul, Padding

from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    SMALL_BLOCK_SIZE,
    BlockError,
    BlockHeader,
    FormatError,
    Magic,
    seal,
    verify_block,
)
from scoutfs.format.btree import MAX_VALUE_SIZE, ItemFlag
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.extent import Extent
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.keys import SORT_SIZE
from scoutfs.format.srch import SearchEntry

BLOCKS_MAX = 32
"""Maximum size of a log in 64 KiB blocks."""
BLOCKS_LEFT = 96
"""Number of entries in the first block of a node's free list that a log always leaves for the commit."""
PAGES_PER_BLOCK = LARGE_BLOCK_SIZE // SMALL_BLOCK_SIZE

PageHeader = FixedStruct(
    "hdr" / BlockHeader,
    "rid" / Int64ul,
    "trans_seq" / Int64ul,
    "record" / Int32ul,
    "part" / Int16ul,
    "parts" / Int16ul,
)
"""Header of each page (56 bytes).  The page is number `part` of the `parts` pages of record number `record`."""

PAGE_SPACE = SMALL_BLOCK_SIZE - PageHeader.sizeof()
"""Number of bytes of a record that one page holds."""

RecordHeader = FixedStruct(
    "nr_items" / Int32ul,
    "nr_allocated" / Int32ul,
    "nr_freed" / Int32ul,
    "nr_entries" / Int32ul,
    "inode_count_delta" / Int64sl,
)
"""Start of a record (24 bytes).  Its items, allocated extents, freed extents and search entries follow in order."""

RecordItem = FixedStruct(
    "key" / Bytes(SORT_SIZE), "flags" / Int8ul, "val_len" / Int16ul, "pad" / Padding(2), "seq" / Int64ul
)
"""Header of an item in a record (40 bytes), which is followed by its value.  `key` is in sort form."""

_ITEM = struct.Struct(f"<{SORT_SIZE}sBH2xQ")
"""Equivalent of `RecordItem` that is several times faster."""

RecordExtent = FixedStruct("start" / Int64ul, "length" / Int64ul)
"""A range of 4 KiB data blocks in a record (16 bytes)."""

RecordEntry = FixedStruct("hash" / Int64ul, "ino" / Int64ul, "id" / Int64ul)
"""A search entry in a record (24 bytes)."""

RecordTrailer = FixedStruct("nr_records" / Int16ul, "nr_locks" / Int16ul)
"""End of a record (4 bytes), which is followed by the locks of the `nr_records` records before it."""

LOCK_SIZE = 9
"""Bytes of a lock's name that a record stores: the zone and the first field, in sort form.  The rest is zero."""


class EarlierLocks(NamedTuple):
    """The names of the exclusive locks under which the `records` records before a record have changed items."""

    records: int = 0
    names: tuple[bytes, ...] = ()


class Record(NamedTuple):
    """The changes that a transaction has made since its previous record.

    items: new versions of items, which replace those in earlier records.  A delta is the sum for the whole transaction.
    allocated, freed: data blocks
    entries: entries for the srch log
    inodes: number of inodes that the whole transaction has created so far, minus the number that it has deleted
    earlier: tells which files are affected if one of the preceding records is damaged
    """

    items: Leaf
    allocated: Sequence[Extent]
    freed: Sequence[Extent]
    entries: Sequence[SearchEntry]
    inodes: int
    earlier: EarlierLocks = EarlierLocks()


@dataclass(frozen=True, slots=True)
class LogArea:
    """The place and the identity of one transaction's log.

    blknos: the 64 KiB metadata blocks that hold the log, in order
    tag: `seq` of the list block that lists them.  It is random and hidden from users, who could otherwise forge a page
        in the value of an extended attribute and wait for its block to become part of a log.
    """

    fsid: int
    rid: int
    trans_seq: int
    tag: int
    blknos: tuple[int, ...]

    @property
    def pages(self) -> int:
        """Size of the log in pages."""
        return len(self.blknos) * PAGES_PER_BLOCK

    def page_nr(self, position: int) -> int:
        """Return the number of the 4 KiB block on the metadata device that holds the log's page `position`."""
        index, within = divmod(position, PAGES_PER_BLOCK)
        return self.blknos[index] * PAGES_PER_BLOCK + within


class ParsedLog(NamedTuple):
    """The contents of a log.

    records: the records up to the end of the log, or up to the first damaged one
    damage: description of that record, or empty if the log is intact
    later: (number, record) of the intact records after the damage
    end: position of the page after the last intact record; None if the log may continue there
    """

    records: list[Record]
    damage: str
    later: list[tuple[int, Record]]
    end: int | None


def log_blocks(first_nr: int) -> int:
    """Return the size in 64 KiB blocks of the log of a transaction whose free list has `first_nr` in its head."""
    return min(max(first_nr - BLOCKS_LEFT, 0), BLOCKS_MAX)


def build_pages(area: LogArea, position: int, number: int, record: Record) -> list[bytes] | None:
    """Return the pages of record `number`, which starts at page `position`, or None if the log has no room for them."""
    body = _build_record(record)
    parts = -(-len(body) // PAGE_SPACE)
    if position + parts > area.pages:
        return None
    pages = []
    for part in range(parts):
        blkno = area.page_nr(position + part)
        hdr = {"crc": 0, "magic": Magic.INTENT_LOG, "fsid": area.fsid, "seq": area.tag, "blkno": blkno}
        fields = {"hdr": hdr, "rid": area.rid, "trans_seq": area.trans_seq, "record": number}
        header = PageHeader.build({**fields, "part": part, "parts": parts})
        pages.append(seal(header + body[part * PAGE_SPACE : (part + 1) * PAGE_SPACE], SMALL_BLOCK_SIZE))
    return pages


def parse_log(area: LogArea, pages: Sequence[bytes | None]) -> ParsedLog:
    """Decode a log from all its pages, where None stands for a page that cannot be read.

    A node writes a record only when the previous one is on stable storage.  So an incomplete record is the end of the
    log, unless a page of a later record exists, or an unreadable page is near enough to be part of the log.
    """
    headers = [None if page is None else _header(area, position, page) for position, page in enumerate(pages)]
    found = [(position, header) for position, header in enumerate(headers) if header is not None]
    records: list[Record] = []
    later: list[tuple[int, Record]] = []
    damage = ""
    gap = end = 0  # the positions after `records`, and after `later`
    for position, header in found:
        if not (parts := _complete_parts(headers, position, header)):
            continue
        body = b"".join(page[PageHeader.sizeof() :] for page in pages[position : position + parts] if page)
        try:
            record = _parse_record(body)
        except FormatError as error:
            damage = damage or f"record {header.record} is invalid: {error}"
            continue
        end = position + parts
        if (position, header.record) == (gap, len(records)):
            records.append(record)
            gap = end
        else:
            later.append((header.record, record))
    used = found[-1][0] + 1 if found else 0
    may_continue = None in pages[end : used + PAGES_PER_BLOCK]
    last = max((header.record for _, header in found), default=0)
    if not damage and (last > len(records) or may_continue):
        place = f"record {len(records)}, at byte {area.page_nr(gap) * SMALL_BLOCK_SIZE},"
        reason = "may exist" if last <= len(records) else f"is damaged, and the log continues to record {last}"
        damage = f"{place} {reason}"
    return ParsedLog(records, damage, later, None if may_continue or used > end else end)


def begins_log(area: LogArea, page: bytes) -> bool:
    """Return True if the first page of an area belongs to its log, so that the node has begun to write records."""
    return _header(area, 0, page) is not None


def build_items(items: Leaf) -> bytes:
    """Encode items as a record has them."""
    rows = zip(items.keys, items.seqs, items.flags, items.values)
    return b"".join([_ITEM.pack(key, flags, len(value), seq) + value for key, seq, flags, value in rows])


def parse_items(body: bytes, at: int, count: int) -> tuple[Leaf, int]:
    """Decode `count` items from offset `at` on; return them and the offset after them.  Raises FormatError."""
    keys, seqs, all_flags, values = list[bytes](), list[int](), list[int](), list[bytes]()
    for _ in range(count):
        start = at + _ITEM.size
        if start > len(body):
            raise _overflow(body)
        key, flags, size, seq = _ITEM.unpack_from(body, at)
        if size > MAX_VALUE_SIZE or (flags and (flags != ItemFlag.DELETION or size)):
            raise FormatError(f"an item has the flags {flags:#x} and a value of {size} bytes")
        at = start + size
        keys.append(key)
        seqs.append(seq)
        all_flags.append(flags)
        values.append(body[start:at])
    if at > len(body):
        raise _overflow(body)
    return Leaf(keys, seqs, all_flags, values), at


def _overflow(body: bytes) -> FormatError:
    return FormatError(f"its contents do not fit into its {len(body)} bytes")


def _header(area: LogArea, position: int, page: bytes) -> Any | None:
    """Return the parsed `PageHeader`, or None unless the page is intact and belongs at this position of this log."""
    blkno = area.page_nr(position)
    try:
        verify_block("page", page, SMALL_BLOCK_SIZE, Magic.INTENT_LOG, fsid=area.fsid, blkno=blkno, seq=area.tag)
    except BlockError:
        return None
    header = PageHeader.parse(page)
    return header if (header.rid, header.trans_seq) == (area.rid, area.trans_seq) else None


def _complete_parts(headers: Sequence[Any | None], position: int, first: Any) -> int:
    """Return the number of pages of the record whose `first` page is at `position`, or 0 unless all are present."""
    parts: int = first.parts
    found = [(each.record, each.part, each.parts) for each in headers[position : position + parts] if each is not None]
    return parts if found == [(first.record, part, parts) for part in range(parts)] else 0


def _build_record(record: Record) -> bytes:
    items = record.items
    counts = {
        "nr_items": len(items.keys),
        "nr_allocated": len(record.allocated),
        "nr_freed": len(record.freed),
        "nr_entries": len(record.entries),
    }
    parts = [RecordHeader.build({**counts, "inode_count_delta": record.inodes})]
    parts.append(build_items(items))
    parts += (RecordExtent.build(extent._asdict()) for extent in (*record.allocated, *record.freed))
    parts += (RecordEntry.build(entry._asdict()) for entry in record.entries)
    parts.append(RecordTrailer.build({"nr_records": record.earlier.records, "nr_locks": len(record.earlier.names)}))
    parts += (name[:LOCK_SIZE] for name in record.earlier.names)
    return b"".join(parts)


def _parse_record(body: bytes) -> Record:
    """Decode a record, which may be followed by padding.  Raises FormatError."""
    at = 0

    def take(size: int) -> bytes:
        nonlocal at
        at += size
        if at > len(body):
            raise _overflow(body)
        return body[at - size : at]

    def take_all(declaration: FixedStruct, count: int) -> list[Any]:
        return [declaration.parse(take(declaration.sizeof())) for _ in range(count)]

    [header] = take_all(RecordHeader, 1)
    items, at = parse_items(body, at, header.nr_items)
    allocated = [Extent(each.start, each.length) for each in take_all(RecordExtent, header.nr_allocated)]
    freed = [Extent(each.start, each.length) for each in take_all(RecordExtent, header.nr_freed)]
    if not all(extent.length for extent in (*allocated, *freed)):
        raise FormatError("an extent is empty")
    entries = [SearchEntry(each.hash, each.ino, each.id) for each in take_all(RecordEntry, header.nr_entries)]
    earlier = EarlierLocks()
    if at + RecordTrailer.sizeof() <= len(body):  # version 0.3.0 writes none, and may fill its last page
        [trailer] = take_all(RecordTrailer, 1)
        names = tuple(take(LOCK_SIZE).ljust(SORT_SIZE, b"\0") for _ in range(trailer.nr_locks))
        earlier = EarlierLocks(trailer.nr_records, names)
    return Record(items, allocated, freed, entries, header.inode_count_delta, earlier)
