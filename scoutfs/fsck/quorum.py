"""Checks of the quorum slots (spec 02 §2.2) and their blocks (spec 02 §5)."""

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS, BlockError
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.quorum.slots import verify_slots
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.volume import read_quorum_block

_TERM_MAX = 1 << 63


def check_config(config: QuorumConfig, report: Report) -> None:
    """Check that the quorum slots are valid, so that a member can run in each of them."""
    try:
        verify_slots(config, min(config.slots, default=0))
    except ScoutfsError as error:
        report.add(Kind.QUORUM_CONFIG, "superblock", problem=str(error))


def check_blocks(meta: Device, fsid: int, config: QuorumConfig, report: Report) -> None:
    """Check the quorum blocks of all slots, used or not."""
    for slot in range(QUORUM_MAX_SLOTS):
        where = f"quorum slot {slot}"
        try:
            block = read_quorum_block(meta, fsid, slot)
        except (BlockError, DeviceError) as error:
            # A node may have been writing the block during the first read.
            try:
                block = read_quorum_block(meta, fsid, slot)
            except BlockError, DeviceError:
                report.add(Kind.QUORUM_BLOCK_DAMAGED, where, problem=str(error))
                continue
        _check_events(block, where, report)
        if block.may_be_running and slot in config.slots:
            report.add(Kind.QUORUM_SLOT_USED, where, rid=block.event(Event.BEGIN).rid)


def _check_events(block: QuorumBlock, where: str, report: Report) -> None:
    greatest = max((record.write_nr for record in block.events.values()), default=0)
    if greatest != block.write_nr:
        text = f"write_nr is {block.write_nr}, but the last event has {greatest}"
        report.add(Kind.QUORUM_BLOCK_EVENTS, where, problem=text)
    for event, record in block.events.items():
        if record.term >= _TERM_MAX:
            text = f"{event.name} has term {record.term}, which is impossibly large"
            report.add(Kind.QUORUM_BLOCK_EVENTS, where, problem=text)
    began = max(block.event(Event.BEGIN).term, block.event(Event.TERM).term)
    for event in (Event.ELECT, Event.FENCE, Event.STOP):
        term = block.event(event).term
        if term > began:
            text = f"{event.name} has term {term}, later than {began}, the last term of the slot"
            report.add(Kind.QUORUM_BLOCK_EVENTS, where, problem=text)
