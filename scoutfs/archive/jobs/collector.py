"""The collector, whose rounds audit the archive and delete unreferenced packs (spec 08 §7).

This is the only code that deletes copies; the decisions are made in `expiry`.  A copy record is always written to the
catalog before it is stored on the volume, and a round that deletes starts by writing a full catalog.  The catalog
objects of the last `keep-deleted` period therefore contain every reference.  A pack without a reference is first
*condemned*: it is put on a list on the target.  It is deleted if it is still unreferenced at least a day later.

A pack cannot gain a reference once the catalog objects that named it are gone.  It is therefore safe for a collector
to stall and resume much later with an old plan.
"""

import errno
import re
from contextlib import suppress
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive.catalog import catalog, index
from scoutfs.archive.catalog.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.catalog.rows import DamagedCatalog, object_name
from scoutfs.archive.files.decisions import CopyPurpose
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import PACKS, RECORDS
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import ArchivedVolume, upload_number
from scoutfs.archive.jobs import audit, copier, expiry, holdings
from scoutfs.archive.jobs.audit import CatalogSurvey, CopyChecks, ScrubProgress
from scoutfs.archive.jobs.expiry import CollectionPlan, FullRound, RoundLog
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.jobs.relocation import OtherPlace, needed_copy
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.targets import (
    ColdObject,
    DamagedObject,
    ObjectExists,
    Target,
    TargetError,
    UnreadableObject,
)
from scoutfs.host.quoting import shown
from scoutfs.host.sizes import count_text, size_text

_DAMAGE_NAMED_MAX = 3


class Collected(NamedTuple):
    """Result of a round.

    condemned, deleted, repacked: numbers of packs
    missing: number of packs that the retained catalog refers to but the target lacks
    verified, conflicts: number of files whose copies were read and found good, and of those that differ from theirs
    problems: messages about anything else that needs the administrator's attention
    """

    condemned: int
    deleted: int
    deleted_bytes: int
    repacked: int
    missing: int
    verified: int
    conflicts: int
    problems: list[str]


def collect(volume: ArchivedVolume, *, dry_run: bool = False, is_scheduled: bool = False) -> Collected:
    """Run one round, and record its time and problems in the note `collect`.  Raises ScoutfsError.

    dry_run: only predict the result from the current catalog, without changing anything or reading any copy
    is_scheduled: the service started this round; it only audits, unless a full catalog is due
    """
    if dry_run:
        with volume.locked(PACKS):
            return _Round(volume).predict()
    try:
        reconcile(volume)
        this_round = _Round(volume)
        collected = this_round.run(is_scheduled)
        holdings.measure(volume)
    except TargetError:
        raise  # probably temporary; without a note, the service retries soon
    except ScoutfsError as error:
        volume.set_note("collect", time=volume.clock.now(), error=str(error)[:400])
        raise
    problems = [text[:600] for text in collected.problems]
    volume.set_note("collect", time=volume.clock.now(), problems=problems, is_in_doubt=this_round.is_in_doubt)
    volume.sync()
    return collected


def summary(collected: Collected, *, dry_run: bool = False) -> str:
    """Return a one-line, human-readable summary of a round."""
    done = "would be " if dry_run else ""
    parts = [
        f"{collected.deleted} {done}deleted with {size_text(collected.deleted_bytes)}",
        f"{collected.condemned} to be deleted in a later round",
        f"{collected.repacked} {done}repacked",
        f"{collected.missing} missing",
    ]
    text = f"packs: {', '.join(parts)}"
    if not dry_run:
        text += f"; files: {collected.verified} verified"
    return text


def update_round_ages(volume: ArchivedVolume) -> None:
    """Add the uptime since the last call to the ages of past rounds.  Call it often: a reboot loses unsaved uptime."""
    with volume.locked(RECORDS):
        _save_log(volume, _read_log(volume))


def _read_log(volume: ArchivedVolume) -> RoundLog:
    """Return the log of full rounds with up-to-date ages.  An adoption resets it, since object numbers may repeat."""
    note = volume.note("rounds")
    log = RoundLog()
    if note and note["volume"] == volume.note("head").get("volume"):
        log = RoundLog(note["boot_id"], note["uptime"], tuple(map(FullRound._make, note["rounds"])))
    return log.advanced(volume.clock.boot_id, volume.clock.uptime())


def _save_log(volume: ArchivedVolume, log: RoundLog) -> None:
    volume.set_note("rounds", volume=volume.note("head").get("volume"), **log._asdict())


class _Round:
    """One round of the collector.  It holds `PACKS` while it uses the catalog, to exclude other rounds and adoption."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self.is_in_doubt = False
        """True if a file with a bad copy may have another one, which a later round must verify."""
        self._volume = volume
        self._problems: list[str] = []
        self._stored: dict[str, int] = {}
        """{name: size} for the pack objects on the target."""
        self._used_lists: list[str] = []
        """Names of the lists of condemned packs that this round has processed and will delete."""

    def run(self, is_scheduled: bool) -> Collected:
        """Delete what has expired, verify a share of the copies, and repack mostly empty packs."""
        volume = self._volume
        begun = volume.clock.now()
        with volume.locked(PACKS):
            # List the idle packs first, so that all rows that refer to them are in the catalog that `_plan` reads.
            idle = self._idle_packs()
            is_due = not is_scheduled or _read_log(volume).needs_full_catalog(volume.policy)
            is_collecting = False
            if is_due:
                is_collecting = self._write_full_catalog()
            policy = volume.policy
            head, survey, plan = self._plan(idle)
            doubtful = survey.suspects
            doubtful.update(audit.files_with_bad_copies(volume))  # their copies may have been put back
            if not is_collecting or self._would_expire_a_needed_copy(plan, doubtful):
                plan = CollectionPlan()
            elif expiry.may_delete(policy, survey.references):
                self._check_still_allowed(policy)
                self._delete(plan)
            if any(number >= head.base for number in survey.damage):
                # A restore would need the damaged object, so supersede it.
                CatalogKeeper(volume).write_full()
                head = self._head()
            scrub = ScrubProgress(**volume.note("scrub"))
            scrubbed, after = expiry.plan_scrub(survey.references.live, scrub.after, policy.scrub)
            sparse = {pack for pack in plan.repacked if _is_warm(volume.target, pack)}
            to_read, to_move = audit.files_in(volume.target, head, scrubbed, sparse)
        to_read.update(doubtful)
        checks = audit.check_copies(volume, to_read, doubtful, self._stored)
        if checks.doubt:
            self._restart_keep_deleted(checks.doubt)
        self._problems += checks.problems
        if policy.scrub:
            volume.set_note("scrub", **scrub.advanced(after, begun, checks.has_gaps)._asdict())
        with suppress(UnreadableObject, ColdObject):  # the next round tries again
            for _ in copier.copy(volume, to_move, purpose=CopyPurpose.REPACK):
                pass
        self._update_indexes()
        return self._result(plan._replace(repacked=frozenset(sparse)), survey, checks)

    def predict(self) -> Collected:
        """Return what a round would do, without changing anything."""
        _, survey, plan = self._plan(self._idle_packs(), now=self._volume.clock.now())
        if count := sum(1 for _ in survey.suspects):
            files = count_text(count, "file")
            self._problems.append(f"the target lacks the copies of {files}: run scoutfs archive collect DIR")
        return self._result(plan, survey, CopyChecks(0, 0, [], has_gaps=False))

    def _would_expire_a_needed_copy(self, plan: CollectionPlan, doubtful: InodeSet) -> bool:
        """Return True, and note the problem, if an expired catalog object names a copy that may replace a bad one."""
        volume = self._volume
        try:
            found = needed_copy(volume, doubtful, plan.expired, self._stored)
        except UnreadableObject as error:
            remedy = "it may name a copy of a lost file, so copy it back from a mirror, or else delete it"
            self._problems.append(f"nothing is deleted in this round, because {error}; {remedy}")
            return True
        if found:
            self._report_other_place(found)
        return found is not None

    def _restart_keep_deleted(self, doubt: OtherPlace) -> None:
        """Keep an unverified place as long as a deleted file's copy.  Its file may be deleted before the next round."""
        volume = self._volume
        with volume.locked(PACKS), volume.locked(RECORDS):
            _save_log(volume, RoundLog())
        self._report_other_place(doubt)

    def _report_other_place(self, place: OtherPlace) -> None:
        self.is_in_doubt = True
        volume = self._volume
        path = f"{volume.name}/{shown(audit.path_of(volume, Ancestry(volume), place.ino))[-200:]}"
        cause = f"the copy of {path} is bad, and {place.record.objects()[0]} may have another one"
        remedy = "if that is cold, wait for its thaw, and if it is unreadable, copy it back from a mirror"
        text = f"nothing is deleted in this round, because {cause}: {remedy}; then run scoutfs archive collect DIR"
        if text not in self._problems:
            self._problems.append(text)

    def _check_still_allowed(self, policy: Policy) -> None:
        """Raise TargetError unless the volume still owns the archive and `policy` is still in effect."""
        volume = self._volume
        with volume.locked(RECORDS):
            catalog.owned_head(volume)
            if volume.policy != policy:
                raise TargetError("the settings have changed during the round: try again", errno.EAGAIN)

    def _head(self) -> CatalogHead:
        with self._volume.locked(RECORDS):
            return catalog.owned_head(self._volume)

    def _update_indexes(self) -> None:
        target = self._volume.target
        last = self._head().number
        first = min(catalog.objects(target), default=last)
        index.prune(target, first, last)
        index.extend(target, first, last)

    def _idle_packs(self) -> dict[str, int]:
        """Return {pack: size} for the packs that no copier is uploading or still adding to the catalog.

        A copier locks its pack from before the upload until after it has cataloged the files.  The packs must therefore
        be listed before the locks are read.  Otherwise an upload could start in between and be mistaken for garbage.
        """
        self._head()  # raises unless this volume owns the archive
        sizes = expiry.pack_sizes(audit.stored_packs(self._volume.target))
        uploads = self._volume.uploads()
        return {pack: size for pack, size in sizes.items() if upload_number(pack) not in uploads}

    def _write_full_catalog(self) -> bool:
        """Write a full catalog and log the round.  Return False if an inode is unreadable.

        Such an inode could refer to any pack, so nothing may be deleted.  The audit can still go ahead.
        """
        volume = self._volume
        try:
            base = CatalogKeeper(volume).write_full()
        except ScoutfsError as error:
            if isinstance(error, TargetError) or error.errno != errno.EIO:
                raise
            self._problems.append(f"nothing is deleted from the archive until fsck has repaired the volume: {error}")
            return False
        with volume.locked(RECORDS):
            last = catalog.owned_head(volume).number
            _save_log(volume, _read_log(volume).with_round(base, last))
        return True

    def _plan(self, idle: dict[str, int], now: float = 0.0) -> tuple[CatalogHead, CatalogSurvey, CollectionPlan]:
        """Read the catalog and decide what to condemn, delete and repack.

        idle: result of `_idle_packs`
        now: current time, for a dry run; by default the target's timestamp on the newest catalog object
        """
        volume = self._volume
        target = volume.target
        head = self._head()
        if not head.base:
            raise TargetError(catalog.NOT_COMPLETE, errno.EAGAIN)
        catalogs = catalog.objects(target)
        if head.number not in catalogs:
            raise DamagedCatalog(head.number, "it is missing")
        if not now:
            now = catalogs[head.number].time
        ages = {number: now - each.time for number, each in catalogs.items()}
        log = _read_log(volume)
        # Whatever the ages are, keep the current full catalog and everything after it.
        first = min(expiry.first_needed(log, ages, volume.policy), head.base)
        self._stored = audit.stored_packs(target)
        survey = audit.survey(target, first, head, self._stored)
        for error in list(survey.damage.values())[:_DAMAGE_NAMED_MAX]:
            remedy = "copy it back from a mirror; otherwise nothing is deleted from the archive until it has expired"
            self._problems.append(f"{error}: {remedy}")
        if not expiry.may_delete(volume.policy, survey.references):
            return head, survey, CollectionPlan()
        ripe = self._ripe_packs(expiry.last_ripe_list(log, ages))
        plan = expiry.plan_collection(catalogs, first, idle, survey.references, ripe)
        if not expiry.may_condemn(log, ages, volume.policy):
            plan = plan._replace(condemned=frozenset(), deleted=frozenset())
        return head, survey, plan

    def _ripe_packs(self, last_number: int) -> set[str]:
        """Return the packs whose grace period is over, from the lists of condemned packs numbered up to `last_number`.

        The lists themselves are queued for deletion.

        Lists written by version 0.2.0 have no number, so their age is unknown.  They are deleted without being used.
        """
        target = self._volume.target
        found = set[str]()
        for each in target.list("condemned"):
            numbered = re.fullmatch(r"condemned/([0-9]{12})", each.name)
            if numbered and int(numbered[1]) > last_number:
                continue
            self._used_lists.append(each.name)
            if numbered:
                with suppress(DamagedObject):  # its packs are condemned again
                    found.update(b"".join(target.get(each.name)).decode(errors="replace").split())
        return found

    def _delete(self, plan: CollectionPlan) -> None:
        """Carry out a plan: delete expired catalog objects, store the new condemned list, and delete ripe packs."""
        volume = self._volume
        target = volume.target
        # Trim the log first.  Otherwise, after a crash, the next round could report the deleted objects as lost.
        with volume.locked(RECORDS):
            _save_log(volume, _read_log(volume).since(plan.first))
            volume.sync()
        for number in plan.expired:
            target.delete(object_name(number))
        if plan.condemned:
            # Name the list after this round's last catalog object, so that a later round can determine its age.
            number = _read_log(volume).rounds[-1].last
            with suppress(ObjectExists):
                target.put(f"condemned/{number:012}", ["\n".join(sorted(plan.condemned)).encode()])
        for name in self._stored:
            if packs.pack_of(name) in plan.deleted:
                target.delete(name)
        for name in self._used_lists:
            target.delete(name)

    def _result(self, plan: CollectionPlan, survey: CatalogSurvey, checks: CopyChecks) -> Collected:
        sizes = expiry.pack_sizes(self._stored)
        return Collected(
            condemned=len(plan.condemned),
            deleted=len(plan.deleted),
            deleted_bytes=sum(sizes[pack] for pack in plan.deleted),
            repacked=len(plan.repacked),
            missing=len(survey.references.packs - sizes.keys()),
            verified=checks.verified,
            conflicts=checks.conflicts,
            problems=self._problems,
        )


def _is_warm(target: Target, pack: str) -> bool:
    """Return True if a pack can be read without thawing it from cold storage."""
    try:
        return any(target.get(packs.object_name(pack, 0), 0, 1))
    except DamagedObject:
        return True
    except ColdObject:
        return False
