"""Top level of a repair: choosing what to fix, verifying the result, and committing it."""

import errno
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from scoutfs.errors import ScoutfsError
from scoutfs.format.backup import WITNESS_BLKNO
from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.generation import GENERATION_TAG_BITS
from scoutfs.format.intent_log import Record
from scoutfs.format.superblock import FORMAT_VERSION_MAX, INTENT_LOG, VERSION_BITS, SuperBlock
from scoutfs.fsck import quorum
from scoutfs.fsck.check import Outcome, Progress, check_volume
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.replayed import check_replayed
from scoutfs.fsck.report import Report
from scoutfs.repair.erased import files_in, searching_super_block
from scoutfs.repair.policy import IN_PLACE, MOUNTS, NOT_REPAIRED, WITHOUT_USER_DATA, errors_of
from scoutfs.repair.rebuild import Rebuilt, rebuild
from scoutfs.repair.small_blocks import (
    impossible_totals,
    lost_labels,
    new_data_super_block,
    new_quorum_blocks,
    new_super_block,
    possible_super_blocks,
    possible_totals,
)
from scoutfs.repair.surviving import LogRecords, logged_items, needs_later_version
from scoutfs.repair.suspect_inodes import AffectedFile, AffectedFiles
from scoutfs.repair.transaction import Replacement, commit, count_write, counted, read_block
from scoutfs.storage.backup import COPIED_BLOCKS, Backup
from scoutfs.storage.damaged import doubtful_blocks
from scoutfs.storage.device import Device
from scoutfs.storage.identity import Identity
from scoutfs.storage.overlay import Overlay, Patched
from scoutfs.storage.volume import SUPER_OFFSET, read_super_block
lazy from scoutfs.metadata.shared_trees.replay_view import loss_texts, read_logs
lazy from scoutfs.repair.lost_logs import find_logs

_ROUNDS_MAX = 3
"""Maximum number of repair rounds.  A later round can fix errors that were hidden from an earlier one."""


_PLAUSIBLE_ERRORS = 8
_NEEDS_YES = "some repairs may change files: repair with -y, or without -a and -p at a terminal"
_NEW_SUPER_BLOCK = (
    "the superblock was rebuilt: the volume now spans the whole devices and has the quorum slots and options set by"
    " mkfs, if they are known; 'scoutfs quorum META-DEVICE' shows the slots, and 'scoutfs change-quorum-config"
    " --offline -Q NR,ADDRESS,PORT META-DEVICE', with one -Q for every slot, sets them"
)
MIXING = (
    "a merge of all leaves on the device mixes old and new states: deleted files can return, and files can have earlier"
    " names and contents"
)
"""The consequences of a repair with `may_mix`."""
_NEEDS_MERGE = (
    "restore the volume from a copy or an archive if you can; the last resort is to add --merge-all-leaves, but"
    f" {MIXING}"
)
_RESTORED = "the start of the device was restored from its backup, which has the last commit"
_ONLY_THE_START = (
    "file data has no checksums: if a program has also written to other places than the start of the data device, as"
    " mkfs does, files that are not listed may be damaged too"
)
_AGE_UNKNOWN = (
    "without its superblock, an earlier copy of the data device would pass too: if snapshots of it exist, inspect the"
    " files that were written last"
)
_LOGS_ARE_OFF = "if the volume had intent logs, they are now off, and changes that were only in them are lost"
_LOG_NEEDS_YES = "an intent log cannot be replayed: to give up the synced changes in it, repair with -y"


@dataclass
class Repaired:
    """Result of a repair.

    before, after: the checks before and after the repair; identical if nothing was changed
    changed: True if the volume was changed
    replayed: by rid, the number of records in the node's intent log that the rebuild has included
    lost_logs: by rid, a message for each intent log that was given up in whole or in part; see `Logs.losses`
    rebuilt: results of the rebuilds
    overwritten: files whose data was in an overwritten part of the data device
    advice: follow-up steps for the administrator
    reason: the reason why errors remain, or empty
    """

    before: Outcome
    after: Outcome
    changed: bool = False
    replayed: dict[int, int] = field(default_factory=dict)
    lost_logs: dict[int, str] = field(default_factory=dict)
    rebuilt: list[Rebuilt] = field(default_factory=list)
    overwritten: AffectedFiles = field(default_factory=AffectedFiles)
    advice: list[str] = field(default_factory=list)
    reason: str = ""

    def files(self) -> Iterator[AffectedFile]:
        """Yield the files that may have been lost or changed."""
        for named in (*(rebuilt.named for rebuilt in self.rebuilt), self.overwritten):
            yield from named

    @property
    def repaired(self) -> frozenset[Kind]:
        """The kinds of errors that the repair eliminated."""
        return errors_of(self.before.report.findings()) - errors_of(self.after.report.findings())


def repair_volume(
    meta: Device,
    data: Device,
    outcome: Outcome,
    *,
    now: int,
    identity: Identity | None = None,
    automatic: bool = False,
    may_mix: bool = False,
    undo: Path | None = None,
    progress: Callable[[Progress], None] = lambda progress: None,
    before_commit: Callable[[Repaired], None] = lambda expected: None,
) -> Repaired:
    """Repair the errors that a check has found.  The volume must not be mounted on any host.

    meta, data: writable devices that are known to belong to the volume, see `storage.identity`
    outcome: result of `check_volume` or `check_replayed`
    now: nanoseconds since the epoch
    identity: result of `identify` for the devices; without it, a lost superblock is not replaced
    automatic: fix only errors that affect no user data and have a single correct result
    may_mix: merge all leaves that the device holds if nothing tells which are current; see `MIXING`
    undo: path of a file to create, in which the old contents of blocks that are overwritten in place are saved
    before_commit: called with the expected result before each commit, after which no check finds the damaged files

    Raises ScoutfsError, in which case the volume still has the same files as before.
    """
    is_doubtful = doubtful_blocks(identity) if identity is not None else None
    is_unproven = identity is not None and identity.is_unproven

    def announce(expected: Repaired, repaired_meta: Device) -> None:
        after = expected.after
        if is_doubtful is not None and after.super_block is not None and _is_whole(after):
            expected.overwritten = files_in(repaired_meta, after.super_block, is_doubtful, is_unproven=is_unproven)
        before_commit(expected)

    repair = _Repair(meta, data, identity, now, automatic, may_mix, undo, progress, announce)
    result = Repaired(outcome, outcome)
    if outcome.is_replayed:
        result.after = repair.check_again(outcome)
    # A second round would reuse the blocks of the old trees, making it impossible to undo the first.
    for _ in range(1 if undo else _ROUNDS_MAX):
        if not repair.step(result):
            break
    if is_doubtful is not None and result.changed:
        if result.after.super_block is not None and _is_whole(result.after):
            result.overwritten = files_in(meta, result.after.super_block, is_doubtful, is_unproven=is_unproven)
        else:
            result.advice.append("files that had data at the start of the data device have lost it")
        if identity is not None and identity.is_single:
            result.advice.append(_ONLY_THE_START)
        elif identity is not None and identity.has_sampled_block:
            result.advice += _ONLY_THE_START, _AGE_UNKNOWN
        if is_unproven:
            text = f"nothing proves that {data.path} is the data device, or how much of it was overwritten"
            result.advice.append(f"{text}: inspect some files")
    if result.rebuilt:
        result.advice += result.rebuilt[-1].advice
    elif not result.changed:
        result.after = outcome
    elif result.after.super_block is not None and result.after.super_block.may_have_records:
        result.after = check_replayed(meta, data, progress=progress)
    return result


def _is_whole(outcome: Outcome) -> bool:
    return not errors_of(outcome.report.findings()) - NOT_REPAIRED


class _Repair:
    def __init__(
        self,
        meta: Device,
        data: Device,
        identity: Identity | None,
        now: int,
        automatic: bool,
        may_mix: bool,
        undo: Path | None,
        progress: Callable[[Progress], None],
        before_commit: Callable[[Repaired, Device], None],
    ) -> None:
        self._device = meta
        self._meta = meta
        """The metadata device, with the blocks in `_lost` replaced."""
        self._backup: Backup | None = None
        self._lost: dict[int, bytes] = {}
        """By byte offset, the blocks that this round takes from the backup."""
        self._data = data
        self._identity = identity
        self._now = now
        self._automatic = automatic
        self._may_mix = may_mix
        self._undo = undo
        self._progress = progress
        self._before_commit = before_commit

    def step(self, result: Repaired) -> bool:
        """Run one round of repair, updating `result`.  Return True if it changed the volume but errors remain."""
        known = result.after
        is_readable = known.super_block is not None
        self._use_backup(known.super_block or self._identity)
        restored = check_volume(self._meta, self._data, progress=self._progress) if self._lost else known
        before = self._with_possible_totals(restored) if restored.super_block is not None else self._recovered()
        is_searched = before is None
        if before is None and self._identity is not None:
            if self._automatic:
                result.reason = _NEEDS_YES
                return False
            if not self._may_mix:
                result.reason = f"the superblock is lost, and has no current backup: {_NEEDS_MERGE}"
                return False
            before = self._checked_with(searching_super_block(self._identity, self._progress))
        if before is None or before.super_block is None:
            result.reason = "the superblock of the metadata device cannot be recovered"
            return False
        super_block = before.super_block
        kinds = errors_of(before.report.findings())
        if impossible_totals(self._meta, self._data, super_block):
            result.reason = "a device is smaller than the volume: use the whole device, or a complete copy"
            return False
        mounts = MOUNTS & before.report.counts.keys()
        if before is known and not kinds - NOT_REPAIRED and not mounts:
            return False
        structural = kinds - IN_PLACE - NOT_REPAIRED
        rebuilt = None
        records: dict[int, list[Record]] = {}
        lost_logs: dict[int, str] = {}
        if structural and self._automatic and not structural <= WITHOUT_USER_DATA:
            result.reason = _NEEDS_YES
        elif structural or Kind.MOUNTED_CLIENT in mounts:
            if super_block.may_have_records:
                records, lost_logs = self._read_logs(before)
            if lost_logs and self._automatic:
                result.reason = _LOG_NEEDS_YES
                return False
            if self._backup is not None:
                # An interrupted or undone repair needs the backup again.
                _keep(before, [*COPIED_BLOCKS, WITNESS_BLKNO, *self._backup.blocks])
            if known.super_block is not None:
                self._check_unused(known)
                known = replace(known, super_block=count_write(self._meta, known.super_block))
                super_block = counted(super_block)
            rebuilt = self._rebuild(super_block, before, records, bool(lost_logs))
            if rebuilt.is_mixed and not self._may_mix:
                result.reason = f"an inner block of a tree and records of free blocks are lost: {_NEEDS_MERGE}"
                return False
        new = new_super_block(super_block, before.report, rebuilt.fields if rebuilt else {})
        if rebuilt is not None and rebuilt.counts["copied_extents"]:
            # Advance the generation, because earlier copies of either device do not have the copied blocks.
            new.raw.id = new.generation.next(secrets.randbits(GENERATION_TAG_BITS)).id
        if self._undo is not None:
            # `take_back` treats an unchanged superblock as proof that the volume is untouched.  Some commands reset the
            # write counter, so jump to a value that it will never reach again.
            new.raw.hdr.seq = (new.raw.hdr.seq + (1 << 32 | secrets.randbits(32))) % 2**64
        writes = self._writes(super_block, new)
        # Check the volume as it would be after the writes, and commit them only if they are an improvement.
        after = check_volume(self._view("meta", writes), self._view("data", writes), progress=self._progress)
        left = errors_of(after.report.findings())
        has_ended = bool(mounts) and MOUNTS.isdisjoint(after.report.counts)
        if not left <= kinds or (is_readable and after.report.errors >= known.report.errors + has_ended):
            if rebuilt is not None:
                result.reason = "the result had errors too, so it was discarded: please report this"
            else:
                result.reason = result.reason or "this damage cannot be repaired: see docs/reference/fsck.md"
            return False
        if is_readable:
            self._check_unused(known)
        expected = replace(result, after=after, changed=True, rebuilt=[*result.rebuilt, *filter(None, [rebuilt])])
        expected.lost_logs = result.lost_logs | lost_logs
        self._before_commit(expected, self._view("meta", writes))
        commit({"meta": self._device, "data": self._data}, writes, self._undo)
        result.after = after
        result.changed = True
        if rebuilt is not None:
            result.rebuilt.append(rebuilt)
            result.replayed |= {rid: len(each) for rid, each in records.items()}
            result.lost_logs |= lost_logs
        if self._lost:
            result.advice.append(_RESTORED)
        if is_searched:
            result.advice += _NEW_SUPER_BLOCK, _LOGS_ARE_OFF
        return bool(left)

    def check_again(self, known: Outcome) -> Outcome:
        """Check the committed state.  Raises ScoutfsError if a node has mounted the volume since the check `known`."""
        outcome = check_volume(self._meta, self._data, progress=self._progress)
        self._check_unused(known)
        return outcome

    def _use_backup(self, volume: SuperBlock | Identity | None) -> None:
        """Find the backup, and let it stand in for the damaged blocks at the start of the metadata device."""
        self._backup = None if volume is None else Backup.find(self._device, volume.fsid, skips_unreadable=True)
        self._lost = {} if self._backup is None else self._backup.lost_blocks(self._device)
        self._meta = Patched(self._device, self._lost) if self._lost else self._device

    def _read_logs(self, before: Outcome) -> tuple[dict[int, list[Record]], dict[int, str]]:
        """Return, by rid, the records in the intent logs and a message for each loss.

        Also records the blocks of the logs, so that they are still there if the repair is interrupted or undone.
        """
        assert before.super_block is not None
        assert before.evidence is not None
        logs = find_logs(self._meta, before.super_block, before.evidence)
        before.evidence.logged.update(logs.blocks)
        return logs.records, loss_texts(self._meta.path, logs.losses)

    def _with_possible_totals(self, known: Outcome) -> Outcome:
        """Check the volume again with corrected block counts, if the superblock's counts do not fit the devices.

        Return the new result, or `known` if there was nothing to correct.

        A rebuild needs correct block counts to find free blocks.
        """
        assert known.super_block is not None
        totals = possible_totals(self._meta, self._data, known.super_block)
        if not totals:
            return known
        raw = known.super_block.raw.copy()
        raw.update(totals)
        return self._checked_with(SuperBlock(raw))

    def _checked_with(self, super_block: SuperBlock) -> Outcome:
        view = Overlay(self._meta, {SUPER_OFFSET: super_block.build()})
        return check_volume(view, self._data, progress=self._progress)

    def _recovered(self) -> Outcome | None:
        """Try to reconstruct a corrupt superblock, by checking the volume with each candidate replacement.

        Return the result of the check with the fewest errors, or None if no candidate is plausible.  Each wrong field
        causes one or two findings, whereas the correct superblock causes none.
        """
        outcomes = [self._checked_with(possible) for possible in possible_super_blocks(self._meta, self._data)]
        # Reject candidates that leak blocks, because those blocks may be trees whose roots were lost.
        outcomes = [outcome for outcome in outcomes if Kind.BLOCK_LEAKED not in outcome.report.counts]
        best = min(outcomes, key=lambda outcome: outcome.report.errors, default=None)
        if best is None or best.super_block is None or best.report.errors > _PLAUSIBLE_ERRORS:
            return None
        # The checks have not read the logs.  Only those can show that the damage has cleared their mark, which the data
        # device does not have, or that they hold the first items of a later format version.
        raw = best.super_block.raw
        logs = read_logs(self._meta, best.super_block)
        if logs.blocks:
            raw.fmt_vers |= INTENT_LOG
        if any(needs_later_version(logged_items(each), best.super_block.fmt_vers) for each in logs.records.values()):
            raw.fmt_vers = raw.fmt_vers & VERSION_BITS | FORMAT_VERSION_MAX
        return best

    def _rebuild(self, super_block: SuperBlock, before: Outcome, records: LogRecords, has_lost_log: bool) -> Rebuilt:
        evidence = before.evidence
        assert evidence is not None

        def progress(blocks: int) -> None:
            self._progress(Progress(1, blocks, evidence.total))

        return rebuild(self._meta, self._data, super_block, evidence, self._now, progress, records, has_lost_log)

    def _check_unused(self, before: Outcome) -> None:
        """Raise ScoutfsError if a node has mounted the volume since the check."""
        assert before.super_block is not None
        found = read_super_block(self._meta)
        report = Report()
        quorum.check_blocks(self._meta, found.fsid, found.quorum_config, report)
        is_used = report.counts[Kind.QUORUM_SLOT_USED] != before.report.counts[Kind.QUORUM_SLOT_USED]
        if is_used or found.raw.hdr.seq != before.super_block.raw.hdr.seq:
            text = "the volume was mounted after the check: nothing was changed"
            raise ScoutfsError(f"{self._meta.path}: {text}; unmount it and repair again", errno.EBUSY)

    def _writes(self, old: SuperBlock, new: SuperBlock) -> list[Replacement]:
        """Return the in-place writes in the order in which they must be made, which the metadata superblock commits."""
        blocks = new_quorum_blocks(self._meta, old)
        for offset, block in self._lost.items():
            if offset != SUPER_OFFSET:
                starts = range(0, len(block), SMALL_BLOCK_SIZE)
                blocks |= {offset + at: block[at : at + SMALL_BLOCK_SIZE] for at in starts}
        writes = [self._replacement(offset, block) for offset, block in blocks.items()]
        writes += lost_labels(self._device, self._data, new.fsid)
        data_super = new_data_super_block(self._meta, self._data, new)
        if data_super is not None:
            writes.append(Replacement("data", SUPER_OFFSET, read_block(self._data, SUPER_OFFSET), data_super))
        writes.append(self._replacement(SUPER_OFFSET, new.build()))
        if self._backup is not None:
            # Until the superblock has been written, the backup may be all that there is.
            writes.append(self._replacement(self._backup.offset, self._backup.page_for(new.build())))
        return writes

    def _replacement(self, offset: int, block: bytes) -> Replacement:
        """Return the write of a 4 KiB block on the metadata device."""
        return Replacement("meta", offset, read_block(self._device, offset), block)

    def _view(self, role: str, writes: Sequence[Replacement]) -> Overlay:
        """Return a view of a device as it would be after the writes."""
        device = self._meta if role == "meta" else self._data
        return Overlay(device, {write.offset: write.new for write in writes if write.role == role})


def _keep(outcome: Outcome, blknos: Iterable[int]) -> None:
    """Keep a rebuild from overwriting free metadata blocks, by marking them as used."""
    assert outcome.evidence is not None
    for blkno in blknos:
        if blkno < outcome.evidence.total:
            outcome.evidence.used.add(blkno)
