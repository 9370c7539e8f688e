"""Log merging, in which a node merges log tree items into a copy of part of the main tree (spec 04 §12.2)."""

from collections.abc import Callable
from typing import Any

from scoutfs.client.background.pacing import ThreadPacing
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.keys import Key, sort_form
from scoutfs.format.logs import LogMergeComplete, LogMergeRequest, MergeCompleteFlag, MergeRequestFlag
from scoutfs.host.memory import scaled
from scoutfs.metadata.allocator import ListAllocator
from scoutfs.metadata.block_lists import ListHead
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.log_trees import read_log_trees
from scoutfs.metadata.merge import merge
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.device import Device

DIRTY_MAX = scaled(64 << 20)
"""Bytes of dirty blocks at which a merge stops.  A later request resumes it."""

CACHE_BYTES = 8 << 20
"""Size of the block cache in bytes.  It can be small, because a merge reads blocks in key order."""

_BLOCKS_OF_STEP = 10
"""Number of free metadata blocks that the merge needs in order to continue."""

_BLOCKS_IN_MEMORY = 32
"""Number of dirty blocks in memory above which leaves are written early; see `BlockWriter.write_leaves_early`."""


def merge_part(
    device: Device, fsid: int, request: bytes, new_seq: Callable[[], int], failed: Callable[[str], None]
) -> bytes:
    """Execute a `LogMergeRequest`, and return the `LogMergeComplete` to send to the server.

    Blocks on the metadata device.  All written blocks are on stable storage when this returns.  After an error, the
    response has the ERROR flag set, and the server ignores any blocks that were already written.

    request: the 208-byte request
    failed: callback that receives the message of an error
    """
    asked = LogMergeRequest.parse(request)
    answer = {name: asked[name] for name in ("meta_avail", "meta_freed", "root", "start", "end", "rid", "seq")}
    answer |= {"remain": asked.end, "flags": 0}
    try:
        answer |= _merged(device, fsid, asked, new_seq)
    except ScoutfsError as error:
        failed(str(error))
        answer["flags"] = int(MergeCompleteFlag.ERROR)
    return LogMergeComplete.build(answer)


def _merged(device: Device, fsid: int, asked: Any, new_seq: Callable[[], int]) -> dict[str, Any]:
    failures = device.health.failed_flushes
    reader = BlockReader(device, fsid, cache_bytes=CACHE_BYTES)
    writer = BlockWriter(reader, new_seq)
    avail = ListHead.of(asked.meta_avail)
    freed = ListHead.of(asked.meta_freed)
    allocator = ListAllocator(writer, avail, freed, device.size // LARGE_BLOCK_SIZE)
    tree = BtreeWriter(writer, allocator, Root.of(asked.root))
    inputs = [
        Btree(reader, log.item_root)
        for log in read_log_trees(reader, Root.of(asked.logs_root))
        if log.finalized and log.finalize_seq < asked.input_seq and log.item_root.ref.blkno
    ]

    pace = ThreadPacing()

    def has_room() -> bool:
        pace()
        if writer.blocks_in_memory > _BLOCKS_IN_MEMORY:
            writer.write_leaves_early()
        return writer.dirty_bytes < DIRTY_MAX and not allocator.is_low(_BLOCKS_OF_STEP)

    first, last = sort_form(asked.start), sort_form(asked.end)
    subtree = bool(asked.flags & MergeRequestFlag.SUBTREE)
    remain = merge(tree, inputs, first, last, subtree=subtree, may_continue=has_room)
    avail, freed = allocator.prepare()
    writer.write()
    device.flush(since=failures)
    done: dict[str, Any] = {
        "meta_avail": avail.fields(),
        "meta_freed": freed.fields(),
        "root": tree.root.fields(),
    }
    if remain is not None:
        key = Key.from_sort_bytes(remain)
        names = ("first", "second", "third", "fourth", "zone", "type")
        done |= {"remain": {name: getattr(key, name) for name in names}, "flags": int(MergeCompleteFlag.REMAIN)}
    return done
