"""The replay of intent logs on the device, which must precede a rebuild (spec 07 §13.7).

A rebuild drops all open transactions, and writes to free blocks, which include the logs.
"""

from __future__ import annotations

from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO
from scoutfs.format.superblock import INTENT_LOG, SuperBlock
from scoutfs.fsck.check import Evidence
from scoutfs.server.trees.replay_view import Replayed, replay_in_memory
from scoutfs.storage.device import Device
from scoutfs.storage.overlay import Draft, Overlay
from scoutfs.storage.volume import SUPER_OFFSET, read_super_block

_NOT_FREE = "the replay would overwrite blocks that are in use, because a list of free blocks is damaged"


def plan_replay(meta: Device, super_block: SuperBlock, evidence: Evidence) -> Replayed:
    """Return a replay in memory that `write_replay` can safely write.  Raises DeviceError.

    If the result has records, it may leave out other nodes: write it, check the volume, and call this again.  If it has
    none, its losses are all the logs that remain.

    super_block: the superblock to start from, which may be a corrected version of the one on the device
    evidence: the state of the blocks, from a check of the trees of `super_block`
    """
    view = Overlay(meta, {SUPER_OFFSET: super_block.build()})
    whole = replay_in_memory(view)
    if not whole.records or _writes_only_free_blocks(whole, evidence):
        return whole
    # Either one node's list is damaged, or the replay took so many commits that it reused a block that it had freed.
    for rid in whole.records:
        single = replay_in_memory(view, only=rid)
        if single.records and _writes_only_free_blocks(single, evidence):
            return single
    return Replayed(whole.meta, {}, whole.losses | dict.fromkeys(whole.records, _NOT_FREE), whole.log_blocks)


def write_replay(meta: Device, draft: Draft) -> SuperBlock:
    """Write the blocks of a replay and then, durably, its superblock.  Return the superblock.  Raises DeviceError."""
    super_block = read_super_block(draft)
    for blkno in _written_blocks(draft):
        offset = blkno * LARGE_BLOCK_SIZE
        meta.write(offset, draft.read(offset, LARGE_BLOCK_SIZE))
    meta.flush()
    meta.write(SUPER_OFFSET, super_block.build(), durable=True)
    return super_block


def with_lost_mark(meta: Device, recovered: SuperBlock) -> SuperBlock | None:
    """Return a recovered superblock with INTENT_LOG set, if it lacks that bit although a log is in use.

    Return None otherwise.  The data device does not have the bit, so only the logs can show that damage has cleared it.
    """
    if recovered.has_intent_log:
        return None
    raw = recovered.raw.copy()
    raw.fmt_vers |= INTENT_LOG
    marked = SuperBlock(raw)
    return marked if replay_in_memory(Overlay(meta, {SUPER_OFFSET: marked.build()})).is_used else None


def _writes_only_free_blocks(replayed: Replayed, evidence: Evidence) -> bool:
    """Return True if an interrupted write of the replay would leave the committed state and all logs intact."""
    return all(
        blkno in evidence.free and blkno not in evidence.used and blkno not in replayed.log_blocks
        for blkno in _written_blocks(replayed.meta)
    )


def _written_blocks(draft: Draft) -> list[int]:
    """Return the numbers of the 64 KiB metadata blocks that a draft has written, in ascending order."""
    blknos = {offset // LARGE_BLOCK_SIZE for offset in draft.pages}
    return sorted(blkno for blkno in blknos if blkno >= META_START_BLKNO)
