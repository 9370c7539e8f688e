"""Finding and reading a transaction's intent log, and turning its records into a commit (spec 07 §13)."""

from collections.abc import Sequence
from typing import Any

from scoutfs.format.block import DATA_START_BLKNO, LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.btree_columns import NO_ITEMS, Leaf
from scoutfs.format.intent_log import LogArea, ParsedLog, Record, begins_log, log_blocks, parse_log
from scoutfs.format.keys import Key
from scoutfs.locks.ranges import lock_of
from scoutfs.metadata.block_lists import ListHead, read_node
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.log_tree_writer import DirtyItems, LogTreeWriter
from scoutfs.metadata.totals import DELTA_FIRST, DELTA_LAST, DELTA_SIZE
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.device import Device, DeviceError


def find_log(writer: BlockWriter, trees: Any) -> LogArea:
    """Return the log of an open transaction, which may have no blocks.  Raises DamagedBlock or DeviceError.

    trees: the parsed `LogTrees` with which the server opened the transaction
    """
    head = ListHead.of(trees.meta_avail)
    count = log_blocks(head.first_nr)
    entries = read_node(writer, head.ref).blknos if count else ()
    # The allocator corrects a count that is wrong, after which it would no longer spare the right blocks.
    blknos = tuple(entries[-count:]) if len(entries) == head.first_nr else ()
    return LogArea(writer.fsid, trees.rid, trees.get_trans_seq, head.ref.seq, blknos)


def has_records(device: Device, area: LogArea) -> bool:
    """Return True if a log has at least the beginning of a record.  Raises DeviceError."""
    return bool(area.pages) and begins_log(area, device.read(area.page_nr(0) * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE))


def read_log(device: Device, area: LogArea, *, is_strict: bool = False) -> ParsedLog:
    """Read and decode a log.

    is_strict: raise DeviceError or DamagedBlock instead of returning a damaged log
    """
    pages: list[bytes | None] = []
    failure = None
    offsets = range(0, LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE)
    for blkno in area.blknos:
        start = blkno * LARGE_BLOCK_SIZE
        try:
            block = device.read(start, LARGE_BLOCK_SIZE)
            pages += (block[at : at + SMALL_BLOCK_SIZE] for at in offsets)
        except DeviceError as error:
            if failure is not None:
                break  # this is more than a bad sector, and each failure may take long
            failure = error
            pages += (_read_page(device, start + at) for at in offsets)
    log = parse_log(area, pages + [None] * (area.pages - len(pages)))
    if log.damage and is_strict:
        raise failure or DamagedBlock(f"{device.path}: {log.damage}")
    return log._replace(damage=str(failure)) if log.damage and failure else log


def _read_page(device: Device, offset: int) -> bytes | None:
    try:
        return device.read(offset, SMALL_BLOCK_SIZE)
    except DeviceError:
        return None


def prepare_commit(
    writer: BlockWriter, trees: Any, records: Sequence[Record], meta_blocks: int, data_blocks: int
) -> bytes:
    """Return the payload of the commit that a node could have made in place of the last of its records.

    The new blocks are left dirty in `writer`.  None of them is part of the log, so a commit that is interrupted can be
    prepared again.  Raises DamagedBlock or another ScoutfsError, after which the caller must discard the dirty blocks.

    trees: the parsed `LogTrees` with which the server opened the transaction; it is modified
    records: at least one
    meta_blocks, data_blocks: size of the volume
    """
    path = writer.reader.device.path
    items = latest_items(records)
    locks = {_lock_name(path, key, value) for key, value in zip(items.keys, items.values)}
    freed = [extent for record in records for extent in record.freed]
    for extent in freed:
        if extent.start < DATA_START_BLKNO or extent.last >= data_blocks:
            raise DamagedBlock(f"{path}: a record frees blocks {extent.start}+{extent.length}, which do not exist")
    tree = LogTreeWriter(writer, trees, meta_blocks, log_blocks(trees.meta_avail.first_nr))
    tree.data_avail.remove_all([extent for record in records for extent in record.allocated])
    tree.data_freed.add_all(freed, tree.data_avail)
    entries = [entry for record in records for entry in record.entries]
    return tree.prepare(DirtyItems(items, NO_ITEMS), sorted(locks), entries, records[-1].inodes)


def latest_items(records: Sequence[Record]) -> Leaf:
    """Return the last version of each item in the records, sorted by key."""
    latest = {}
    for record in records:
        items = record.items
        for row in zip(items.keys, items.seqs, items.flags, items.values):
            latest[row[0]] = row
    return Leaf(*zip(*sorted(latest.values()))) if latest else NO_ITEMS


def _lock_name(path: str, key: bytes, value: bytes) -> bytes:
    """Return the name of the lock that covers an item.  Raises DamagedBlock if no node can have written the item."""
    fields = Key.from_sort_bytes(key)
    lock = lock_of(fields)
    if lock is None or (DELTA_FIRST <= key <= DELTA_LAST and len(value) != DELTA_SIZE):
        raise DamagedBlock(f"{path}: a record has the invalid item {fields}")
    return lock.start.sort_bytes
