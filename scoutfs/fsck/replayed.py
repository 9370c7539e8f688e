"""The check of a volume as the replay of its intent logs would leave it (spec 07 §13.7)."""

from collections.abc import Callable
from dataclasses import replace

from scoutfs.fsck import superblock
from scoutfs.fsck.check import Outcome, Progress, check_volume
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.storage.device import Device
lazy from scoutfs.metadata.shared_trees.replay_view import replay_in_memory


def check_replayed(
    meta: Device, data: Device | None, *, progress: Callable[[Progress], None] = lambda progress: None
) -> Outcome:
    """Check a volume like `check_volume`, after replaying its intent logs in memory.

    The replayed state is not on the device, so nothing may be written on the basis of it.  If there are records or
    losses, the result therefore has `is_replayed` set, the device's own superblock, and no evidence.
    """
    super_block = superblock.read(meta, Report())
    if super_block is None or not super_block.may_have_records:
        return check_volume(meta, data, progress=progress)
    replayed = replay_in_memory(meta)
    if not replayed.records and not replayed.losses:
        return check_volume(meta, data, progress=progress)
    outcome = check_volume(replayed.meta, data, progress=progress)
    for rid, records in replayed.records.items():
        outcome.report.add(Kind.INTENT_LOG, "intent logs", rid=rid, records=records)
    for rid, text in replayed.loss_texts().items():
        outcome.report.add(Kind.INTENT_LOG_DAMAGED, meta.path, rid=rid, problem=text)
    return replace(outcome, super_block=super_block, evidence=None, is_replayed=True)
