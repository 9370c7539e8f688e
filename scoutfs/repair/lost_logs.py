"""The search for intent logs that are intact, but whose place was recorded in a lost block (spec 07 §13)."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, Magic
from scoutfs.format.extent import Extent
from scoutfs.format.intent_log import LogArea, PageHeader
from scoutfs.format.superblock import SuperBlock
from scoutfs.fsck.check import Evidence
from scoutfs.metadata.salvage import Search
from scoutfs.metadata.shared_trees.replay_view import UNKNOWN_NODES, Logs, read_logs
from scoutfs.storage.device import Device, DeviceError


def find_logs(meta: Device, super_block: SuperBlock, evidence: Evidence) -> Logs:
    """Read all intent logs like `read_logs`, including those of nodes whose free list or log tree is lost.

    A log lies in blocks of its node's free list, and its pages carry the seq of the list's first block as their tag.
    """
    logs = read_logs(meta, super_block)
    tags = set(logs.tags.values())
    extents = list(evidence.unaccounted()) if logs.losses else []
    for rid in logs.tags:
        del logs.losses[rid]
    if UNKNOWN_NODES in logs.losses and evidence.knows_free:
        search = Search(meta, super_block.fsid)
        search.leaves_in_use(extents)
        tags |= {ref.seq for ref in search.current_lists(extents)}
        del logs.losses[UNKNOWN_NODES]
    for area in _areas(meta, super_block.fsid, extents if tags else (), tags):
        logs.read(meta, area)
    return logs


def _areas(meta: Device, fsid: int, extents: Iterable[Extent], tags: set[int]) -> list[LogArea]:
    """Return the logs with one of these tags, as far as they have been written to blocks in `extents`."""
    found = defaultdict(list)
    for extent in extents:
        for blkno in meta.blocks_with_data(LARGE_BLOCK_SIZE, extent.start, extent.last + 1):
            with suppress(DeviceError):
                page = PageHeader.parse(meta.read(blkno * LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE))
                if page.hdr.magic == Magic.INTENT_LOG and page.hdr.seq in tags:
                    found[page.rid, page.trans_seq, page.hdr.seq].append((page.record, page.part, blkno))
    return [LogArea(fsid, *log, tuple(blkno for *_, blkno in sorted(blocks))) for log, blocks in found.items()]
