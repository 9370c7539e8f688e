"""The catalog: a chain of numbered objects on the target that lists all files (spec 08 §6).

The chain also determines which volume owns the archive, because fencing does not protect the target.  Before a volume
writes an object, it saves that object's random token.  If it later finds an unknown object at the end of the chain,
another volume (or a clone of this one) has written to the archive, and it stops writing.
"""

import errno
import secrets
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import batched, chain
from typing import NamedTuple

from scoutfs.api import ScoutfsError, rule_text
from scoutfs.archive.catalog import rows
from scoutfs.archive.catalog.rows import CatalogHeader, CatalogRow, DamagedCatalog
from scoutfs.archive.files import marks
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import RECORDS, ROOT_INO
from scoutfs.archive.files.scanner import ChangeFeed, has_changes_after, report_damage
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.targets.targets import (
    ATTEMPTS,
    DamagedObject,
    NoSuchObject,
    ObjectExists,
    StoredObject,
    Target,
    TargetError,
)

ROWS_MAX = 5000
"""Maximum number of changed inodes per catalog object."""
SWEEP_SHARE = 0.05
"""Maximum fraction of time spent searching for deleted inodes, which requires a scan of the whole meta_seq index."""
READS_ONLY = (
    "this volume has read-only access to the archive; if no other volume still uses it, run scoutfs archive adopt DIR"
)
NOT_COMPLETE = "the full catalog is not complete yet: is scoutfs-archive running?"
NOT_RECONCILED = "the volume was repaired, and has not been compared with the archive: run scoutfs archive verify DIR"
_OTHER_WRITER = "another volume, a copy of this one, or this one before a repair or a rollback,"

Tenure = tuple[str, ...]
"""Identity of the archive, its target and its current owner, captured to detect a move or an adoption during a job."""


class CatalogHead(NamedTuple):
    """The last catalog object that a volume wrote or was restored from.  It is stored in the note `head`.

    number, base: as in `CatalogHeader`
    volume: this volume's name in the catalog; empty if it does not own the archive
    token: token of the next object if its write was started but not confirmed, otherwise empty
    """

    number: int = 0
    base: int = 0
    volume: str = ""
    token: str = ""


def objects(target: Target, first: int = 1) -> dict[int, StoredObject]:
    """Return {number: object} for the catalog objects on the target, starting at `first`.  Raises TargetError."""
    target.check()
    found = target.list("catalog", rows.object_name(max(first - 1, 0)))
    return {number: each for each in found if (number := rows.number_of(each.name))}


def read(target: Target, number: int) -> tuple[CatalogHeader, Iterator[CatalogRow]]:
    """Return the header and the rows of a catalog object.  Raises DamagedCatalog and TargetError."""
    try:
        for _ in range(ATTEMPTS - 1):
            with suppress(DamagedCatalog):
                return rows.parse_object(number, b"".join(target.get(rows.object_name(number))))
        return rows.parse_object(number, b"".join(target.get(rows.object_name(number))))
    except NoSuchObject as error:
        target.check()
        raise DamagedCatalog(number, "it is missing") from error
    except DamagedObject as error:
        raise DamagedCatalog(number, error) from error


def owned_head(volume: ArchivedVolume) -> CatalogHead:
    """Return the last object of the catalog, after checking that this volume may append to it.

    The caller holds `RECORDS`.  Raises TargetError: EROFS if the volume does not own the archive or the chain ends
    elsewhere than expected, and EAGAIN if the volume was repaired and has not been reconciled yet.
    """
    head = _noted_head(volume)
    target = volume.target
    if not volume.policy.fsid:
        volume.set_policy(volume.policy)  # adds the fsid, which makes version 0.2.0 refuse this archive
    last = max(objects(target, head.number), default=0)
    if head.token and last == head.number + 1 and _claim(volume, last, head.token):
        # Our last write succeeded, but we were interrupted before we could record that.
        head = head._replace(number=last, token="")
    if last > head.number:
        raise TargetError(f"{_OTHER_WRITER} has written to {target.url}, so {READS_ONLY}", errno.EROFS)
    if last < head.number:
        text = f"{target.url} has lost {rows.object_name(head.number)}, and perhaps more"
        remedy = "copy it back from a mirror; only if none has it, run scoutfs archive adopt DIR"
        raise TargetError(f"{text}: {remedy}, then scoutfs archive collect DIR", errno.EROFS)
    return head


def _noted_head(volume: ArchivedVolume) -> CatalogHead:
    """Do the part of `owned_head` that needs no request to the target."""
    if is_repaired(volume):
        raise TargetError(NOT_RECONCILED, errno.EAGAIN)
    head = CatalogHead(**volume.note("head"))
    if not head.volume:
        raise TargetError(READS_ONLY, errno.EROFS)
    return head


def _claim(volume: ArchivedVolume, number: int, token: str) -> bool:
    """Return True if the volume may go on after the newest object, whose write with `token` it has begun.

    A damaged object may be another volume's.  That volume stops at our next object, and a hold keeps its copies.
    """
    try:
        return read(volume.target, number)[0].token == token
    except DamagedCatalog:
        doubt = f"{rows.object_name(number)} is damaged, so it is unknown which volume has written it"
        held = volume.policy.held(f"{doubt}: check that no other volume uses the archive")
        if held != volume.policy:
            volume.set_policy(held)
        return True


def is_repaired(volume: ArchivedVolume) -> bool:
    """Return True if fsck has repaired the volume and `reconcile` has not yet compared it with the catalog."""
    root = volume.describe(ROOT_INO, committed=True)
    return root is not None and marks.REPAIRED in root.xattrs


def proven_tenure(volume: ArchivedVolume, age: float = 0.0) -> tuple[Tenure, Target]:
    """Return the archive's identity and owner with its target, which has shown that the volume owns it.

    Call this without `RECORDS`, and pass the result to `check_tenure` under that lock.
    Raises TargetError unless the volume owns the archive and has a complete catalog.

    age: seconds for which an earlier proof is enough
    """
    if volume.last_tenure:
        proven_at, found, target = volume.last_tenure
        if volume.clock.uptime() - proven_at < age and target is volume.target:
            return found, target
    proof = _prove_without_lock(volume)
    if proof is None:
        with volume.locked(RECORDS):
            proof = _tenure(volume, owned_head(volume)), volume.target
    volume.last_tenure = volume.clock.uptime(), *proof
    return proof


def _prove_without_lock(volume: ArchivedVolume) -> tuple[Tenure, Target] | None:
    """Return the result of `proven_tenure` if the chain ends in an object that the volume has confirmed as its own."""
    volume.refresh()
    policy, target = volume.policy, volume.target
    before = CatalogHead(**volume.note("head"))
    if is_repaired(volume) or not (before.volume and before.base and policy.fsid):
        return None
    last = max(objects(target, before.number), default=0)
    after = CatalogHead(**volume.note("head"))  # other jobs may have appended meanwhile
    is_same = after.volume == before.volume and volume.policy == policy
    return (_tenure(volume, after), target) if is_same and before.number <= last <= after.number else None


def check_tenure(volume: ArchivedVolume, before: Tenure) -> None:
    """Raise TargetError if the volume has moved, replaced or adopted its archive since `proven_tenure` gave `before`.

    The caller holds `RECORDS`.  This makes no request to the target.
    """
    if _tenure(volume, _noted_head(volume)) != before:
        raise TargetError("the archive has been moved or adopted meanwhile: try again", errno.EAGAIN)


def _tenure(volume: ArchivedVolume, head: CatalogHead) -> Tenure:
    if not head.base:
        raise TargetError(NOT_COMPLETE, errno.EAGAIN)
    policy = volume.policy
    return policy.archive, policy.target, policy.endpoint_url, head.volume


def append(volume: ArchivedVolume, new: Iterable[CatalogRow], full_after: CatalogHead | None = None) -> None:
    """Append rows to the catalog.  At least one catalog object is written, even if there are no rows.

    The caller holds `RECORDS`.

    full_after: pass this if the rows complete a full catalog; it is the head from before that catalog was started
    """
    rest = iter(new)
    while True:
        body = rows.build_body(rest)
        following = next(rest, None)
        _put_object(volume, body, None if following else full_after)
        if following is None:
            return
        rest = chain([following], rest)


def append_in_turns(volume: ArchivedVolume, inos: Iterable[int]) -> None:
    """Append catalog rows for the inodes in `inos` that still exist.

    The lock `RECORDS` is released after each catalog object, so that other jobs are not starved.
    """
    pending = list(inos)

    def taken() -> Iterator[CatalogRow]:
        while pending:
            ino = pending.pop()
            if file := volume.describe(ino, committed=True) or volume.describe(ino):
                yield CatalogRow.of(file, volume.policy)

    while pending:
        with volume.locked(RECORDS):
            _put_object(volume, rows.build_body(taken()))


def cataloged_seq(volume: ArchivedVolume) -> int:
    """Return the seq up to which all changes are in the catalog, or -1 if that is unknown."""
    note = volume.note("catalog")
    return note["cursor"] if note and note["volume"] == volume.note("head").get("volume") else -1


def _put_object(volume: ArchivedVolume, body: bytes, full_after: CatalogHead | None = None) -> None:
    """Write the next catalog object and read it back to verify it.  The caller holds `RECORDS`."""
    rules = sorted(map(rule_text, volume.quota_rules()))
    for _ in range(ATTEMPTS):
        head = owned_head(volume)
        head = head._replace(token=head.token or secrets.token_hex(16))
        volume.set_note("head", **head._asdict())
        volume.sync()
        base = full_after.number + 1 if full_after and full_after.volume == head.volume else 0
        head = head._replace(number=head.number + 1, base=max(base, head.base))
        header = CatalogHeader(*head, volume.policy.build().decode(), rules, int(volume.clock.now()))
        name = rows.object_name(head.number)
        data = rows.build_lines([header]) + body
        # The object exists if a write by the previous lock holder arrived late, or if our own request was retried.
        with suppress(ObjectExists):
            volume.target.put(name, [data])
            volume.set_note("head", **head._replace(token="")._asdict())
            if b"".join(volume.target.get(name)) != data:
                raise TargetError(f"{volume.target.url} returned different data than was written", errno.EIO)
            return
    raise TargetError(f"{volume.target.url} does not list all objects of the catalog", errno.EIO)


def batches[Value](values: Iterable[Value], size: int) -> Iterator[list[Value]]:
    """Split `values` into lists of at most `size` elements."""
    return map(list, batched(values, size, strict=False))


class CatalogKeeper:
    """Writer that keeps the catalog up to date.  To detect deletions, it holds one bit per cataloged inode."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._known = InodeSet()
        """Inodes that exist according to the catalog, as of the catalog object that `_header` describes."""
        self._header = CatalogHeader()
        self._feed = ChangeFeed(volume)
        self._sweep_at = 0.0
        """Earliest uptime at which the next search for deleted inodes may start."""
        self._may_have_deletions = True

    def update(self) -> None:
        """Bring the catalog up to date.  After an exception, discard this keeper and create a new one."""
        volume = self._volume
        begun = volume.clock.now()
        with volume.locked(RECORDS):
            head = owned_head(volume)
        if not self._load(head):
            self.write_full()
        if self._put_changes():
            self._may_have_deletions = True
        if self._load(CatalogHead(**volume.note("head"))) and self._has_other_quota_rules():
            with volume.locked(RECORDS):
                append(volume, ())
        if self._may_have_deletions and volume.clock.uptime() >= self._sweep_at:
            self._put_deletions()
        if has_changes_after(volume, cataloged_seq(volume)):
            volume.set_note("catalog", volume=head.volume, cursor=self._feed.cursor, time=begun)

    def write_full(self) -> int:
        """Write a full catalog, with a row for every inode including orphans; return the number of its first object.

        Raises ScoutfsError if any inode is unreadable.
        """
        volume = self._volume
        begun = volume.clock.now()
        with volume.locked(RECORDS):
            head = owned_head(volume)
        self._load(head)
        # An inode can move behind the scan position during the first poll.  That takes a new transaction, which the
        # second poll picks up.
        self._feed = ChangeFeed(volume)
        inos = InodeSet(self._known)
        inos.update(chain.from_iterable(chain(self._feed.poll(), self._feed.poll())))
        self._put(inos, is_strict=True)
        with volume.locked(RECORDS):
            append(volume, (), head)
        volume.set_note("catalog", volume=head.volume, cursor=self._feed.cursor, time=begun)
        return head.number + 1

    def _has_other_quota_rules(self) -> bool:
        rules = sorted(map(rule_text, self._volume.quota_rules()))
        return rules != self._header.quota_rules

    def _load(self, head: CatalogHead) -> bool:
        """Update `_known` from the objects up to `head`.  Return False if the catalog is incomplete or damaged."""
        if (head.base, head.volume) != (self._header.base, self._header.volume):
            self._feed = ChangeFeed(self._volume, cataloged_seq(self._volume))
            self._header = CatalogHeader(head.base - 1, head.base, head.volume)
            self._may_have_deletions = True
            self._known = InodeSet()
        try:
            while head.base and self._header.number < head.number:
                header, found = read(self._volume.target, self._header.number + 1)
                for row in found:
                    if row.mode:
                        self._known.add(row.ino)
                    else:
                        self._known.discard(row.ino)
                self._header = header._replace(base=head.base)
        except DamagedCatalog:
            return False
        return head.base != 0

    def _put_changes(self) -> bool:
        return self._put(chain.from_iterable(self._feed.poll()), is_strict=False)

    def _put_deletions(self) -> None:
        clock = self._volume.clock
        begun = clock.uptime()
        gone = self._known - InodeSet(chain.from_iterable(ChangeFeed(self._volume).poll()))
        self._sweep_at = begun + (clock.uptime() - begun) / SWEEP_SHARE
        # Catalog the changes first.  If a new file replaced a deleted one and we crashed in between, a restore would
        # otherwise find neither.
        self._may_have_deletions = self._put_changes()
        self._put(gone, is_strict=False)

    def _put(self, inos: Iterable[int], *, is_strict: bool) -> bool:
        """Write a row for each inode, whether it exists or was deleted.  Return True if anything was written.

        The inodes of each object are read and written without dropping the lock, so a later row is never staler than
        an earlier one.

        is_strict: raise an error for an unreadable inode instead of logging and skipping it
        """
        volume = self._volume
        has_put = False
        for batch in batches((ino for ino in inos if ino not in volume.own_inos), ROWS_MAX):
            rest = dict.fromkeys(batch)
            while rest:
                with volume.locked(RECORDS):
                    _put_object(volume, rows.build_body(self._take_rows(rest, is_strict)))
            has_put = True
        return has_put

    def _take_rows(self, rest: dict[int, None], is_strict: bool) -> Iterator[CatalogRow]:
        """Yield a row for each inode in `rest`, removing the inode from `rest` as it is consumed."""
        for ino, found in self._volume.describe_all(list(rest)):
            del rest[ino]
            if not isinstance(found, ScoutfsError):
                yield CatalogRow.of(found, self._volume.policy) if found else CatalogRow(ino)
            elif is_strict:
                raise found
            else:
                report_damage(self._volume, ino, found)
