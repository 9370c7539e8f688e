"""Rounds that audit the archive and collect the packs that nothing refers to (spec 08 §7).

This is the only code that deletes a copy, and `expiry` decides for it.  Each record is in the catalog before it is
on the volume, and a round that deletes begins with a full catalog.  So the catalogs of `keep-deleted` show all
references.  A pack without one is condemned, and deleted if it still has none in a round at least a day later.

No pack can gain a reference once the catalogs that name it are gone, so a collector that was frozen does no harm.
"""

from __future__ import annotations

import errno
import re
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive import audit, catalog, copier, expiry, index, packs
from scoutfs.archive.audit import CatalogSurvey, CopyChecks, ScrubProgress
from scoutfs.archive.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.decisions import CopyPurpose
from scoutfs.archive.expiry import CollectionPlan, FullRound, RoundLog
from scoutfs.archive.lock_files import PACKS, RECORDS
from scoutfs.archive.marks import WorkQueue
from scoutfs.archive.reconcile import reconcile
from scoutfs.archive.rows import DamagedCatalog, object_name
from scoutfs.archive.targets import ColdObject, ObjectExists, Target, TargetError, UnreadableObject
from scoutfs.archive.volume import ArchivedVolume, upload_number

_DAMAGE_NAMED_MAX = 3


class Collected(NamedTuple):
    """Result of a round.

    condemned, deleted, repacked: numbers of packs
    missing: packs that the kept catalogs name, but the target lacks
    verified, conflicts: files whose copies were read, and those of them that disagree with their copies
    problems: what else needs an administrator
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
    """Run one round, and note its time and its problems.  Raises ScoutfsError.

    dry_run: change nothing and read no copy; return what a round would do, judging by the present catalog
    is_scheduled: only audit, unless a full catalog is due
    """
    if dry_run:
        with volume.locked(PACKS):
            return _Round(volume).predict()
    try:
        reconcile(volume)
        collected = _Round(volume).run(is_scheduled)
    except TargetError:
        raise  # it will pass, and the service tries again soon
    except ScoutfsError as error:
        volume.set_note("collect", time=volume.clock.now(), error=str(error)[:400])
        raise
    volume.set_note("collect", time=volume.clock.now(), problems=[text[:600] for text in collected.problems])
    volume.sync()
    return collected


def summary(collected: Collected, *, dry_run: bool = False) -> str:
    """Return a line for people."""
    done = "would be " if dry_run else ""
    parts = [
        f"{collected.deleted} {done}deleted with {collected.deleted_bytes} bytes",
        f"{collected.condemned} to be deleted in a later round",
        f"{collected.repacked} {done}repacked",
        f"{collected.missing} missing",
    ]
    return f"packs: {', '.join(parts)}" + ("" if dry_run else f"; files: {collected.verified} verified")


def count_time(volume: ArchivedVolume) -> None:
    """Add the uptime since the last call to the ages of the rounds, so that a reboot loses little of it."""
    with volume.locked(RECORDS):
        _save_log(volume, _read_log(volume))


def _read_log(volume: ArchivedVolume) -> RoundLog:
    """Return the log as of now.  It begins anew with each adoption: numbers of objects can then be used again."""
    note = volume.note("rounds")
    log = RoundLog()
    if note and note["volume"] == volume.note("head").get("volume"):
        log = RoundLog(note["boot_id"], note["uptime"], tuple(map(FullRound._make, note["rounds"])))
    return log.advanced(volume.clock.boot_id, volume.clock.uptime())


def _save_log(volume: ArchivedVolume, log: RoundLog) -> None:
    volume.set_note("rounds", volume=volume.note("head").get("volume"), **log._asdict())


class _Round:
    """One round.  It holds `PACKS` while it works on the catalog, which keeps out other rounds and adoptions."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._problems: list[str] = []
        self._stored: dict[str, int] = {}
        """Sizes of the objects among the packs."""
        self._verdicts: list[str] = []
        """Lists of condemned packs that this round has used up."""

    def run(self, is_scheduled: bool) -> Collected:
        volume = self._volume
        begun = volume.clock.now()
        with volume.locked(PACKS):
            idle = self._idle_packs()
            is_due = not is_scheduled or _read_log(volume).needs_full_catalog(volume.policy)
            is_collecting = is_due and self._write_full_catalog()
            policy = volume.policy
            head, survey, plan = self._plan(idle)
            if not is_collecting:
                plan = CollectionPlan()
            elif expiry.may_delete(policy, survey.references):
                with volume.locked(RECORDS):
                    catalog.owned_head(volume)
                    if volume.policy != policy:
                        raise TargetError("the settings have changed during the round: try again", errno.EAGAIN)
                self._delete(plan)
            if any(number >= head.base for number in survey.damage):
                CatalogKeeper(volume).write_full()
                head = self._head()
            scrub = ScrubProgress(**volume.note("scrub"))
            scrubbed, after = expiry.plan_scrub(survey.references.live, scrub.after, policy.scrub)
            sparse = {pack for pack in plan.repacked if _is_warm(volume.target, pack)}
            to_read, to_move = audit.files_in(volume.target, head, scrubbed, sparse)
        # the copy of a lost file may be back
        to_read.update(chain(survey.suspects, (ino for _, ino in volume.indexed(WorkQueue.LOST))))
        checks = audit.check_copies(volume, to_read)
        self._problems += checks.problems
        if policy.scrub:
            volume.set_note("scrub", **scrub.advanced(after, begun, checks.has_gaps)._asdict())
        with suppress(UnreadableObject, ColdObject):  # the next round tries again
            for _ in copier.copy(volume, to_move, purpose=CopyPurpose.REPACK):
                pass
        self._update_indexes()
        return self._result(plan._replace(repacked=frozenset(sparse)), survey, checks)

    def predict(self) -> Collected:
        _, survey, plan = self._plan(self._idle_packs(), now=self._volume.clock.now())
        if count := sum(1 for _ in survey.suspects):
            self._problems.append(f"the target lacks the copies of {count} files: run scoutfs archive collect DIR")
        return self._result(plan, survey, CopyChecks(0, 0, [], has_gaps=False))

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
        """Return the sizes of the packs that have their rows by now, or will never get any.

        A copier locks its pack before the upload, and until it has added the rows.  So the locks are read last.
        """
        self._head()
        sizes = expiry.pack_sizes(audit.stored_packs(self._volume.target))
        uploads = self._volume.uploads()
        return {pack: size for pack, size in sizes.items() if upload_number(pack) not in uploads}

    def _write_full_catalog(self) -> bool:
        """Return False if an inode cannot be read.  It may refer to any pack, but the audit can go on."""
        volume = self._volume
        try:
            base = CatalogKeeper(volume).write_full()
        except ScoutfsError as error:
            if isinstance(error, TargetError) or error.errno != errno.EIO:
                raise
            self._problems.append(f"nothing is deleted from the archive until fsck has repaired the volume: {error}")
            return False
        with volume.locked(RECORDS):
            _save_log(volume, _read_log(volume).with_round(base, catalog.owned_head(volume).number))
        return True

    def _plan(self, idle: dict[str, int], now: float = 0.0) -> tuple[CatalogHead, CatalogSurvey, CollectionPlan]:
        """Read the catalog and decide.  `now` stands in for the target's clock, which only a new object shows."""
        volume, target = self._volume, self._volume.target
        head = self._head()
        if not head.base:
            raise TargetError(catalog.NOT_COMPLETE, errno.EAGAIN)
        catalogs = catalog.objects(target)
        if head.number not in catalogs:
            raise DamagedCatalog(head.number, "it is missing")
        now = now or catalogs[head.number].time
        ages = {number: now - each.time for number, each in catalogs.items()}
        log = _read_log(volume)
        first = min(expiry.first_needed(log, ages, volume.policy), head.base)
        self._stored = audit.stored_packs(target)
        survey = audit.survey(target, first, head, self._stored)
        for error in list(survey.damage.values())[:_DAMAGE_NAMED_MAX]:
            remedy = "copy it back from a mirror; otherwise nothing is deleted from the archive until it has expired"
            self._problems.append(f"{error}: {remedy}")
        if not expiry.may_delete(volume.policy, survey.references):
            return head, survey, CollectionPlan()
        ripe = self._ripe_packs(expiry.last_ripe_verdict(log, ages))
        plan = expiry.plan_collection(catalogs, first, idle, survey.references, ripe)
        if not expiry.may_condemn(log, ages, volume.policy):
            plan = plan._replace(condemned=frozenset(), deleted=frozenset())
        return head, survey, plan

    def _ripe_packs(self, last_number: int) -> set[str]:
        """Return the packs in the lists up to a number.  Those of version 0.2.0 have no number, and do not count."""
        target, found = self._volume.target, set[str]()
        for each in target.list("condemned"):
            numbered = re.fullmatch(r"condemned/([0-9]{12})", each.name)
            if numbered and int(numbered[1]) > last_number:
                continue
            self._verdicts.append(each.name)
            if numbered:
                found.update(b"".join(target.get(each.name)).decode(errors="replace").split())
        return found

    def _delete(self, plan: CollectionPlan) -> None:
        volume, target = self._volume, self._volume.target
        with volume.locked(RECORDS):
            _save_log(volume, _read_log(volume).since(plan.first))
            volume.sync()
        for number in plan.expired:
            target.delete(object_name(number))
        if plan.condemned:
            # under the number of this round's catalog, by which a later round knows the age of the list
            number = _read_log(volume).rounds[-1].last
            with suppress(ObjectExists):
                target.put(f"condemned/{number:012}", ["\n".join(sorted(plan.condemned)).encode()])
        for name in self._stored:
            if packs.pack_of(name) in plan.deleted:
                target.delete(name)
        for name in self._verdicts:
            target.delete(name)

    def _result(self, plan: CollectionPlan, survey: CatalogSurvey, checks: CopyChecks) -> Collected:
        sizes = expiry.pack_sizes(self._stored)
        return Collected(
            condemned=len(plan.condemned),
            deleted=len(plan.deleted),
            deleted_bytes=sum(sizes[pack] for pack in plan.deleted),
            repacked=len(plan.repacked),
            missing=len(survey.references.packs - sizes.keys()),
            verified=checks.checked,
            conflicts=checks.conflicts,
            problems=self._problems,
        )


def _is_warm(target: Target, pack: str) -> bool:
    with suppress(ColdObject):
        return any(target.get(packs.object_name(pack, 0), 0, 1))
    return False
