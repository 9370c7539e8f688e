"""The audit, which checks that the archive can restore the volume (spec 08 §7).

A survey reads the catalog and compares its references with the target's listing of packs.  The audit then reads the
copies that appear to be missing, and a share of the rest (the scrub).  Online files with a bad copy are copied again.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.catalog.rows import DamagedCatalog
from scoutfs.archive.files import marks
from scoutfs.archive.files.comparison import DataConflict
from scoutfs.archive.files.contents import BadCopy
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.scanner import Ancestry, ChangeFeed, readable_files
from scoutfs.archive.files.volume import GONE, ArchivedVolume
from scoutfs.archive.jobs import copier, releaser
from scoutfs.archive.jobs.expiry import PackReferences
from scoutfs.archive.jobs.relocation import OtherPlace, relocate
from scoutfs.archive.targets.targets import ColdObject, Target, UnreadableObject
from scoutfs.host.quoting import shown
from scoutfs.host.sizes import count_text


class CatalogSurvey(NamedTuple):
    """Result of reading the catalog.

    references: packs that the catalog refers to
    suspects: files whose pack objects are missing from the listing or are too short
    damage: {object number: error} for the catalog objects that are unusable
    """

    references: PackReferences
    suspects: InodeSet
    damage: dict[int, DamagedCatalog]


class ScrubProgress(NamedTuple):
    """Progress of the scrub, which reads all copies over several rounds.  It is stored in the note `scrub`.

    Times are in seconds since 1970; 0 means never.

    after: last pack read in the current pass; empty between passes
    begun: start time of the current pass
    has_gaps: True if some copy was cold or unreadable during this pass
    verified: start time of the last pass that read every copy
    """

    after: str = ""
    begun: float = 0.0
    has_gaps: bool = False
    verified: float = 0.0

    def advanced(self, after: str, begun: float, has_gaps: bool) -> ScrubProgress:
        """Return the progress after a round that started at `begun` and read up to the pack `after`.  Pure.

        An empty `after` means that the round completed the pass.
        """
        if self.after:
            begun = self.begun
            has_gaps = has_gaps or self.has_gaps
        if after:
            return ScrubProgress(after, begun, has_gaps, self.verified)
        return ScrubProgress(verified=self.verified if has_gaps else begun)


class CopyChecks(NamedTuple):
    """Result of verifying the archived copies of a set of files.

    verified, conflicts: number of files whose copies were read and found good, and number found to differ from them
    problems: messages about problems that are not recorded in any file's archive state
    has_gaps: True if some copy was cold, or some copy or file was unreadable
    doubt: a place that could not be verified, but may be all that is left of a file
    """

    verified: int
    conflicts: int
    problems: list[str]
    has_gaps: bool
    doubt: OtherPlace | None = None


def stored_packs(target: Target) -> dict[str, int]:
    """Return {name: size} for all pack objects on the target.  Raises TargetError."""
    found = {each.name: each.size for each in target.list("packs")}
    target.check()  # an unmounted share would look empty
    return found


def survey(target: Target, first: int, head: CatalogHead, stored: dict[str, int]) -> CatalogSurvey:
    """Read the catalog from object `first` to the head, collecting references and damage.  Raises TargetError.

    stored: result of `stored_packs`, which must have been called after the head was written
    """
    found = CatalogSurvey(PackReferences(), InodeSet(), {})
    for number in range(first, head.number + 1):
        try:
            for row in catalog.read(target, number)[1]:
                record = row.copy
                if row.record and record is None:
                    raise DamagedCatalog(number, f"inode {row.ino} has a record that this version cannot read")
                is_present = number >= head.base
                if is_present:
                    found.suspects.discard(row.ino)  # only its last row counts
                if record is None:
                    continue
                is_live = is_present and row.is_current
                found.references.add(record, is_live=is_live)
                if (is_live or (is_present and row.in_conflict)) and not record.is_complete_in(stored):
                    found.suspects.add(row.ino)
        except DamagedCatalog as error:
            found.references.is_complete = False
            found.damage[number] = error
    return found


def files_in(target: Target, head: CatalogHead, *groups: Collection[str]) -> list[InodeSet]:
    """Return a set of inode numbers for each group of packs: the cataloged files that have a copy in those packs."""
    found = [InodeSet() for _ in groups]
    if not any(groups):
        return found
    for number in range(head.base, head.number + 1):
        for row in catalog.read(target, number)[1]:
            record = row.copy
            for packs, inos in zip(groups, found):
                if record and record.pack in packs:
                    inos.add(row.ino)
    return found


def files_with_bad_copies(volume: ArchivedVolume) -> Iterator[int]:
    """Yield the inode numbers of the lost files, and of the files in conflict whose copies were found to be bad."""
    yield from (ino for _, ino in volume.indexed(WorkQueue.LOST))
    in_conflict = InodeSet(ino for _, ino in volume.indexed(WorkQueue.CONFLICT))
    yield from (file.inode.ino for file in readable_files(volume, in_conflict) if marks.failure(file))


def check_copies(volume: ArchivedVolume, inos: Iterable[int], doubtful: InodeSet, stored: dict[str, int]) -> CopyChecks:
    """Verify the copies of files, and replace bad ones where that is possible.  Raises TargetError.

    doubtful: the files whose copies are suspected to be bad, even if they are cold
    stored: result of `stored_packs`
    """
    counts = Counter[str]()
    bad, replaceable = InodeSet(), InodeSet()
    unreadable = ""
    for ino, error in releaser.verify(volume, inos, lambda _: counts.update(["verified"])):
        if isinstance(error, BadCopy | UnreadableObject) or (error and ino in doubtful):
            replaceable.add(ino)
        if isinstance(error, BadCopy):
            bad.add(ino)
        elif isinstance(error, DataConflict):
            counts["conflicts"] += 1
        elif isinstance(error, ColdObject):
            counts["cold"] += 1
        elif error and error.errno not in GONE:
            counts["unreadable"] += 1
            if not unreadable:
                unreadable = f"{volume.name}/{shown(path_of(volume, Ancestry(volume), ino))[-200:]}: {error}"
    moved, doubt = relocate(volume, replaceable, stored)
    counts["bad"] = sum(1 for _ in bad - moved)
    for _ in copier.copy(volume, bad):
        pass
    problems = list(_problems(counts, unreadable))
    has_gaps = bool(counts["unreadable"] or counts["cold"])
    return CopyChecks(counts["verified"], counts["conflicts"], problems, has_gaps, doubt)


def verify_all(volume: ArchivedVolume, progress: copier.Progress) -> Iterator[copier.Outcome]:
    """Verify the copy of every regular file that is not an orphan, and yield the outcomes.  Raises TargetError."""
    feed = ChangeFeed(volume)
    # An inode can move behind the scan position during the first poll.  That takes a new transaction, which the second
    # poll picks up.
    inos = InodeSet(chain.from_iterable(chain(feed.poll(), feed.poll()))) - InodeSet(volume.own_inos)
    for batch in catalog.batches(inos, releaser.SORTED_MAX):
        regular = []
        for ino, found in volume.describe_all(batch):
            if isinstance(found, ScoutfsError):
                yield ino, found
            elif found and found.inode.is_regular and found.inode.nlink:
                regular.append(ino)
        yield from releaser.verify(volume, regular, progress)
    volume.sync()


def check_chain(volume: ArchivedVolume) -> list[str]:
    """Check the catalog objects that a restore needs, and write a new full catalog if any is damaged.

    Return a message for each damaged object.
    """
    head = CatalogHead(**volume.note("head"))
    if not head.base:
        return []
    damage = survey(volume.target, head.base, head, {}).damage
    with volume.locked(RECORDS):
        base = CatalogHead(**volume.note("head")).base  # a round may have deleted objects meanwhile
    errors = [error for number, error in damage.items() if number >= base]
    if errors:
        CatalogKeeper(volume).write_full()
    return [f"{error}; a new full catalog has been written" for error in errors]


def note_all_verified(volume: ArchivedVolume, begun: float) -> None:
    """Record that a full verification, started at time `begun`, read every copy.  This restarts the scrub."""
    with volume.locked(RECORDS):
        volume.set_note("scrub", **ScrubProgress(verified=begun)._asdict())
        volume.sync()


def _problems(counts: Counter[str], unreadable: str) -> Iterator[str]:
    if counts["bad"]:
        bad = count_text(counts["bad"], "file")
        text = f"the target has lost or damaged the copies of {bad}; online files are copied again"
        yield f"{text}: check its storage and its lifecycle rules, then run scoutfs archive collect DIR"
    if counts["unreadable"]:
        yield f"{count_text(counts['unreadable'], 'file')} could not be verified, such as {unreadable}"


def path_of(volume: ArchivedVolume, ancestry: Ancestry, ino: int) -> bytes:
    """Return a file's path relative to the root, or "(inode N)" if the file is damaged or deleted."""
    ((_, file),) = volume.describe_all([ino])
    if file is None or isinstance(file, ScoutfsError):
        return b"(inode %d)" % ino
    return ancestry.path(file)
