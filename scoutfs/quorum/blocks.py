"""Read-modify-write updates of a slot's quorum block (spec 02 §5.2)."""

import errno
import time

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_BLKNO, BlockError
from scoutfs.format.mark import Mark
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.storage.volume import Volume

_U64_MAX = 2**64 - 1


class QuorumBlockError(ScoutfsError):
    """A quorum block could not be read, verified or written (EIO, or the device's errno)."""


class UpdateRefused(QuorumBlockError):
    """The quorum block's contents forbid the update, so retrying cannot help (EIO)."""


def update_block(
    volume: Volume, slot: int, event: Event, rid: int, term: int, *, named: int = 0, mark: Mark | None = None
) -> QuorumBlock:
    """Record `event` for `term` in the quorum block of `slot`, and return the new block once it is durable.

    The record is stamped with this host's monotonic clock.  Raises QuorumBlockError, or its subclass UpdateRefused if
    `may_record` forbids the update.

    rid: our node's rid
    named: if not 0, the rid to put in the record instead of ours; it is that of an earlier leader in this slot
    """
    update = f"quorum block {QUORUM_BLKNO + slot} of slot {slot} for event {event.name} of term {term}"
    try:
        block = volume.read_quorum_block(slot)
    except (ScoutfsError, BlockError) as error:
        raise QuorumBlockError(f"error reading {update}: {error}", _errno_of(error)) from error
    owner = block.event(Event.BEGIN).rid
    if not may_record(block, event, rid, named):
        raise UpdateRefused(
            f"error updating {update}: the slot belongs to node {owner:016x}, this is {rid:016x}: are several nodes"
            " configured with this slot?",
            errno.EIO,
        )
    if block.write_nr >= _U64_MAX or not 0 <= term <= _U64_MAX:
        raise UpdateRefused(f"error updating {update}: the term or the write number exceeds 64 bits", errno.EIO)
    updated = block.updated(event, named or rid, term, time.monotonic_ns(), mark)
    try:
        volume.write_quorum_block(updated)
    except (ScoutfsError, BlockError) as error:
        raise QuorumBlockError(f"error writing {update}: {error}", _errno_of(error)) from error
    return updated


def may_record(block: QuorumBlock, event: Event, rid: int, named: int) -> bool:
    """Return True if node `rid` may update the block.

    It must own the block, be claiming it with BEGIN, or be recording STOP for the block's dead leader `named`.
    """
    stops_leader = event is Event.STOP and block.leader is not None and block.leader.rid == named
    return event is Event.BEGIN or stops_leader or block.event(Event.BEGIN).rid == rid


def _errno_of(error: ScoutfsError | BlockError) -> int:
    return error.errno if isinstance(error, ScoutfsError) else errno.EIO
