"""Assignment of search file compactions to nodes (spec 03 §8.13, spec 06 §8.3)."""

import errno
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from scoutfs.format.keys import Key, SrchType
from scoutfs.format.srch import COMPACT_FILES, SrchCompact, SrchCompactFlag, SrchFile
from scoutfs.metadata.btree import TreeItem
from scoutfs.metadata.shared_trees.client_space import Lists, give_metadata, take_back_lists
from scoutfs.metadata.shared_trees.items import KEY_MAX, Declined, parsed, srch_key
from scoutfs.metadata.shared_trees.volume import ServerVolume

_NOTHING = bytes(SrchCompact.sizeof())


def get_compaction(volume: ServerVolume, rid: int) -> bytes:
    """Assign a compaction to a node, and return it as a 584-byte `SrchCompact`, with `nr` 0 if there is no work.

    A node that already has a compaction must have missed the response, so it gets the same one again.
    """
    pending = _items(volume, SrchType.PENDING)
    busy = _items(volume, SrchType.BUSY)
    for item in busy:
        if Key.from_sort_bytes(item.key).second == rid:
            return item.value
    if pending:
        work = parsed(SrchCompact, pending[0], volume)
        volume.srch_root.delete(pending[0].key)
    else:
        in_use = {each.sfl.ref.blkno for item in busy for each in _inputs(parsed(SrchCompact, item, volume))}
        work = _new(volume, in_use)
        if work is None:
            return _NOTHING
    lists = Lists(work)
    give_metadata(volume, lists, volume.targets.client_low, volume.targets.client)
    volume.allocator.take_back(lists.meta_freed)
    lists.store(work)
    value = SrchCompact.build(work)
    volume.srch_root.insert(srch_key(SrchType.BUSY, rid, work.id), value)
    return value


def commit_compaction(volume: ServerVolume, rid: int, result: Any) -> None:
    """Record the result of a compaction, a parsed `SrchCompact`.

    Raises Declined (ENOENT) if the compaction is not assigned to the node.
    """
    key = srch_key(SrchType.BUSY, rid, result.id)
    item = volume.srch_root.lookup(key)
    if item is None:
        raise Declined(f"node {rid:016x} reported compaction {result.id}, which is not assigned to it", errno.ENOENT)
    stored = parsed(SrchCompact, item, volume)
    flags = result.flags
    volume.srch_root.delete(key)
    if flags & SrchCompactFlag.ERROR:
        _store_pending(volume, stored)
    elif not flags & SrchCompactFlag.DONE:
        _store_pending(volume, result)
    elif flags & SrchCompactFlag.DELETE:
        take_back_lists(volume, result)
    else:
        _replace_inputs(volume, stored, result)
        result.flags = int(SrchCompactFlag.DELETE)
        _store_pending(volume, result)


def cancel(volume: ServerVolume, rid: int) -> None:
    """Cancel all compactions assigned to a departed node.

    A compaction that has produced output, or has inputs to delete, is left pending for another node, because its item
    is the only reference to those blocks.  Any other compaction is dropped and its free blocks are returned.
    """
    for item in _items(volume, SrchType.BUSY):
        if Key.from_sort_bytes(item.key).second != rid:
            continue
        volume.srch_root.delete(item.key)
        work = parsed(SrchCompact, item, volume)
        if work.out.ref.blkno or work.flags & SrchCompactFlag.DELETE:
            _store_pending(volume, work)
        else:
            take_back_lists(volume, work)


def _replace_inputs(volume: ServerVolume, stored: Any, result: Any) -> None:
    out = result.out
    if out.blocks:
        key = srch_key(SrchType.BLOCKS, out.blocks, out.ref.blkno)
        volume.srch_root.insert(key, SrchFile.build(out))
    for each in _inputs(stored):
        file = each.sfl
        if stored.flags & SrchCompactFlag.LOG:
            volume.srch_root.delete(srch_key(SrchType.LOG, file.ref.blkno))
        else:
            volume.srch_root.delete(srch_key(SrchType.BLOCKS, file.blocks, file.ref.blkno))
    for each in result["in"]:
        each.blk = 0
        each.pos = 0


def _store_pending(volume: ServerVolume, work: Any) -> None:
    volume.srch_root.insert(srch_key(SrchType.PENDING, work.id), SrchCompact.build(work))


def _items(volume: ServerVolume, type: SrchType) -> list[TreeItem]:
    return list(volume.srch_root.items(*_bounds(type)))


def _bounds(type: SrchType) -> tuple[bytes, bytes]:
    return srch_key(type, 0), srch_key(type, KEY_MAX, KEY_MAX)


def _inputs(work: Any) -> Sequence[Any]:
    return list(work["in"])[: min(work.nr, COMPACT_FILES)]


def _new(volume: ServerVolume, in_use: set[int]) -> Any | None:
    """Return a new compaction of files that are not already being compacted, or None if there are too few."""
    logs = list(islice(_free_files(volume, SrchType.LOG, in_use), COMPACT_FILES))
    flag = SrchCompactFlag.LOG
    files = logs
    if len(logs) < COMPACT_FILES:
        flag = SrchCompactFlag.SORTED
        files = _similar_size(_free_files(volume, SrchType.BLOCKS, in_use))
    if len(files) < COMPACT_FILES:
        return None
    work = SrchCompact.parse(_NOTHING)
    work.id = files[0].ref.blkno
    work.nr = len(files)
    work.flags = int(flag)
    for each, file in zip(work["in"], files, strict=True):
        each.sfl = file
    return work


def _free_files(volume: ServerVolume, type: SrchType, in_use: set[int]) -> Iterator[Any]:
    """Return the files that are not being compacted.  They are read on demand, since any number may be waiting."""
    items = volume.srch_root.items(*_bounds(type))
    files = (parsed(SrchFile, item, volume) for item in items)
    return (file for file in files if file.ref.blkno not in in_use)


def _similar_size(files: Iterable[Any]) -> list[Any]:
    """Return a run of similarly sized files: `COMPACT_FILES` of them if such a run exists, otherwise fewer."""
    group: list[Any] = []
    for file in files:
        if group and file.blocks.bit_length() // 2 != group[0].blocks.bit_length() // 2:
            group = []
        group.append(file)
        if len(group) == COMPACT_FILES:
            break
    return group
