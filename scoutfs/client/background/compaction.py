"""Compaction of search files into larger, sorted ones, which nodes do at the server's request (spec 06 §8.3)."""

import heapq
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from scoutfs.client.background.pacing import ThreadPacing
from scoutfs.errors import ScoutfsError
from scoutfs.files.xattr.search import SearchFile
from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError
from scoutfs.format.srch import SearchEntry, SrchCompact, SrchCompactFlag, SrchFile, read_entries
from scoutfs.host.memory import scaled
from scoutfs.metadata.allocator import ListAllocator
from scoutfs.metadata.block_lists import ListHead
from scoutfs.metadata.blocks import BlockReader, DamagedBlock
from scoutfs.metadata.search_log import SearchLog
from scoutfs.metadata.writer import BlockWriter, NoBlocks
from scoutfs.storage.device import Device

DIRTY_MAX = scaled(32 << 20)
"""Bytes of dirty blocks at which a merge of sorted files stops.  The next request resumes it."""

_BLOCKS_OF_APPEND = 20
"""Number of free metadata blocks needed to append one more entry and still finish the transaction."""


def compact(device: Device, fsid: int, work: bytes, new_seq: Callable[[], int], failed: Callable[[str], None]) -> bytes:
    """Execute a `SrchCompact` request, and return the response, which has the same format.

    Blocks on the metadata device.  All written blocks are on stable storage when this returns.  After an error, the
    response has the ERROR flag set, and the server ignores any blocks that were already written.

    work: the 584-byte request
    failed: callback that receives the message of an error
    """
    asked = SrchCompact.parse(work)
    try:
        return _Compaction(device, fsid, asked, new_seq).run()
    except ScoutfsError as error:
        failed(str(error))
        asked = SrchCompact.parse(work)
        asked.flags |= SrchCompactFlag.ERROR
        return SrchCompact.build(asked)


class _Compaction:
    def __init__(self, device: Device, fsid: int, asked: Any, new_seq: Callable[[], int]) -> None:
        self._asked = asked
        self._inputs = list(asked["in"])[: asked.nr]
        self._reader = BlockReader(device, fsid)
        self._writer = BlockWriter(self._reader, new_seq)
        self._pace = ThreadPacing()
        avail = ListHead.of(asked.meta_avail)
        freed = ListHead.of(asked.meta_freed)
        self._allocator = ListAllocator(self._writer, avail, freed, device.size // LARGE_BLOCK_SIZE)

    def run(self) -> bytes:
        asked = self._asked
        failures = self._reader.device.health.failed_flushes
        if asked.flags & SrchCompactFlag.DELETE:
            done = self._delete()
        elif asked.flags & SrchCompactFlag.LOG:
            done = self._merge_logs()
        else:
            done = self._merge_sorted()
        avail, freed = self._allocator.prepare()
        self._writer.write()
        self._reader.device.flush(since=failures)
        asked.meta_avail = avail.fields()
        asked.meta_freed = freed.fields()
        if done:
            asked.flags |= SrchCompactFlag.DONE
        return SrchCompact.build(asked)

    def _merge_logs(self) -> bool:
        entries = sorted(entry for each in self._inputs for entry, _, _ in self._entries(each))
        out = SearchLog(self._writer, self._allocator, self._asked.out)
        for entry in _without_pairs(entries):
            if self._allocator.is_low(_BLOCKS_OF_APPEND):
                raise NoBlocks("too few free metadata blocks for the entries of these search files")
            self._pace()
            out.append(entry)
        self._asked.out = out.fields()
        return True

    def _merge_sorted(self) -> bool:
        out = SearchLog(self._writer, self._allocator, self._asked.out)
        pending: SearchEntry | None = None
        done = True
        streams = [self._positioned(each) for each in self._inputs]
        for entry, each, blk, pos in heapq.merge(*streams, key=lambda found: found[0]):
            if self._writer.dirty_bytes >= DIRTY_MAX or self._allocator.is_low(_BLOCKS_OF_APPEND):
                done = False
                break
            self._pace()
            if pending == entry:
                pending = None
            else:
                if pending is not None:
                    out.append(pending)
                pending = entry
            each.blk, each.pos = blk, pos
        if pending is not None:
            out.append(pending)
        self._asked.out = out.fields()
        return done

    def _positioned(self, each: Any) -> Iterator[tuple[SearchEntry, Any, int, int]]:
        """Yield (entry, input file, next block, next offset) for each remaining entry of an input file."""
        for entry, blk, pos in self._entries(each):
            yield entry, each, blk, pos

    def _entries(self, each: Any) -> Iterator[tuple[SearchEntry, int, int]]:
        """Yield (entry, next block, next offset) for the entries of an input file, from its current position."""
        file = self._file(each)
        start = each.pos
        for number in range(each.blk, each.sfl.blocks):
            self._pace()
            ref, data = file.block(number)
            name = self._reader.name(ref, "srch block")
            try:
                found = list(read_entries(data, name))
            except BlockError as error:
                raise DamagedBlock(str(error)) from error
            offset = 0
            for index, (entry, size) in enumerate(found, 1):
                offset += size
                if offset <= start:
                    continue
                if index < len(found):
                    yield entry, number, offset
                else:
                    yield entry, number + 1, 0
            start = 0

    def _delete(self) -> bool:
        """Free the blocks of the input files; return False if the allocator ran low and another request is needed.

        Leaf blocks are freed incrementally, and then all parent blocks in one step.  The kernel module may already have
        freed some blocks.  Each input records that progress in `pos` and `blk`: the next block to free is block number
        `blk` at level `pos` - 1.
        """
        for each in self._inputs:
            each.pos = max(each.pos, 1)
            if each.pos == 1 and each.sfl.height > 1:
                for ref in self._file(each).refs(1, each.blk):
                    if self._allocator.is_low(_BLOCKS_OF_APPEND):
                        return False
                    self._allocator.exchange(0, [ref.blkno])
                    each.blk += 1
        for each in self._inputs:
            file = self._file(each)
            height = each.sfl.height
            for level in range(max(each.pos, 2), height):
                start = each.blk if level == each.pos else 0
                self._allocator.exchange(0, [ref.blkno for ref in file.refs(level, start)])
            if (each.pos, each.blk) <= (height, 0):
                self._allocator.exchange(0, [each.sfl.ref.blkno])
        return True

    def _file(self, each: Any) -> SearchFile:
        file = SearchFile(self._reader, SrchFile.build(each.sfl))
        file.check()
        return file


def _without_pairs(entries: Iterable[SearchEntry]) -> Iterator[SearchEntry]:
    """Yield the sorted entries, omitting duplicate pairs.  Such a pair means that an xattr was set and removed."""
    pending: SearchEntry | None = None
    for entry in entries:
        if pending == entry:
            pending = None
        else:
            if pending is not None:
                yield pending
            pending = entry
    if pending is not None:
        yield pending
