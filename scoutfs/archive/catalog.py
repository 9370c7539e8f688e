"""Catalog on the target: a chain of numbered objects, which also decides which volume owns the archive (spec 08 §6).

Fencing does not reach the target.  So a volume notes the token of its next object before it puts that, and a volume
that finds any other object after its last one stops writing: another volume, or a clone of this one, has been there.
"""

from __future__ import annotations

import errno
import secrets
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import NamedTuple, TypeVar

from scoutfs.api import ScoutfsError, rule_text
from scoutfs.archive import marks, rows
from scoutfs.archive.contents import ATTEMPTS
from scoutfs.archive.inode_set import InodeSet
from scoutfs.archive.lock_files import RECORDS, ROOT_INO
from scoutfs.archive.rows import CatalogHeader, CatalogRow, DamagedCatalog
from scoutfs.archive.scanner import ChangeFeed, report_damage
from scoutfs.archive.targets import NoSuchObject, ObjectExists, StoredObject, Target, TargetError
from scoutfs.archive.volume import ArchivedVolume

ROWS_MAX = 5000
"""Number of changed inodes in one object."""
SWEEP_SHARE = 0.05
"""Largest share of the time for the search for deleted inodes, which reads the whole index."""
READS_ONLY = (
    "this volume has read-only access to the archive; if no other volume still uses it, run scoutfs archive adopt DIR"
)
NOT_COMPLETE = "the full catalog is not complete yet: is scoutfs-archive running?"
NOT_RECONCILED = "the volume was repaired, and has not been compared with the archive: run scoutfs archive verify DIR"
_OTHER_WRITER = "another volume, a copy of this one, or this one before a repair or a rollback,"

Tenure = tuple[str, ...]
"""Archive, target and adoption under which a piece of work has begun."""

_Value = TypeVar("_Value")


class CatalogHead(NamedTuple):
    """Note of a volume about the last object that it has put or was restored from; see `CatalogHeader`.

    volume: empty if it does not own the archive
    token: that of the next object, if that may exist
    """

    number: int = 0
    base: int = 0
    volume: str = ""
    token: str = ""


def objects(target: Target, first: int = 1) -> dict[int, StoredObject]:
    """Return the objects from a number on."""
    target.check()
    found = target.list("catalog", rows.object_name(max(first - 1, 0)))
    return {number: each for each in found if (number := rows.number_of(each.name))}


def read(target: Target, number: int) -> tuple[CatalogHeader, Iterator[CatalogRow]]:
    """Return the header and the rows of an object.  Raises DamagedCatalog and TargetError."""
    try:
        for _ in range(ATTEMPTS - 1):
            with suppress(DamagedCatalog):
                return rows.parse_object(number, b"".join(target.get(rows.object_name(number))))
        return rows.parse_object(number, b"".join(target.get(rows.object_name(number))))
    except NoSuchObject as error:
        target.check()
        raise DamagedCatalog(number, "it is missing") from error


def owned_head(volume: ArchivedVolume) -> CatalogHead:
    """Return the end of the chain; the caller holds `RECORDS`.  Raises TargetError (EROFS) if it is foreign."""
    if is_repaired(volume):
        raise TargetError(NOT_RECONCILED, errno.EAGAIN)
    head, target = CatalogHead(**volume.note("head")), volume.target
    if not head.volume:
        raise TargetError(READS_ONLY, errno.EROFS)
    if not volume.policy.fsid:
        volume.set_policy(volume.policy)  # from now on version 0.2.0 refuses to work on this archive
    last = max(objects(target, head.number), default=0)
    if head.token and last == head.number + 1 and read(target, last)[0].token == head.token:
        head = head._replace(number=last, token="")
    if last > head.number:
        raise TargetError(f"{_OTHER_WRITER} has written to {target.url}, so {READS_ONLY}", errno.EROFS)
    if last < head.number:
        text = f"{target.url} has lost {rows.object_name(head.number)}, and perhaps more"
        remedy = "copy it back from a mirror; only if none has it, run scoutfs archive adopt DIR"
        raise TargetError(f"{text}: {remedy}, then scoutfs archive collect DIR", errno.EROFS)
    return head


def is_repaired(volume: ArchivedVolume) -> bool:
    """Return True from a repair of the volume until `reconcile` has compared it with the catalog."""
    root = volume.describe(ROOT_INO, committed=True)
    return root is not None and marks.REPAIRED in root.xattrs


def tenure(volume: ArchivedVolume) -> Tenure:
    """Return the value for `check_tenure`, before work without a lock; the caller holds `RECORDS`.

    Raises TargetError unless the volume owns the archive, and has a catalog from which it can be restored.
    """
    head = owned_head(volume)
    if not head.base:
        raise TargetError(NOT_COMPLETE, errno.EAGAIN)
    policy = volume.policy
    return policy.archive, policy.target, policy.endpoint_url, head.volume


def check_tenure(volume: ArchivedVolume, before: Tenure) -> None:
    """Raise TargetError if what was written or read since `tenure` may not be in the present archive."""
    if tenure(volume) != before:
        raise TargetError("the archive has been moved or adopted meanwhile: try again", errno.EAGAIN)


def append(volume: ArchivedVolume, new: Iterable[CatalogRow], full_after: CatalogHead | None = None) -> None:
    """Put rows, in as many objects as they need, but at least in one; the caller holds `RECORDS`.

    full_after: end of the chain before the full catalog that this call completes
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
    """Put the rows of those inodes that exist, and let others have `RECORDS` between two objects."""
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
    """Return the transaction up to which the catalog has all changes, -1 if there is none."""
    note = volume.note("catalog")
    return note["cursor"] if note and note["volume"] == volume.note("head").get("volume") else -1


def _put_object(volume: ArchivedVolume, body: bytes, full_after: CatalogHead | None = None) -> None:
    """Put the next object of the chain, and read it back."""
    rules = sorted(map(rule_text, volume.quota_rules()))
    for _ in range(ATTEMPTS):
        head = owned_head(volume)
        head = head._replace(token=head.token or secrets.token_hex(16))
        volume.set_note("head", **head._asdict())
        volume.sync()
        base = full_after.number + 1 if full_after and full_after.volume == head.volume else 0
        head = head._replace(number=head.number + 1, base=max(base, head.base))
        header = CatalogHeader(*head, volume.policy.build().decode(), rules, int(volume.clock.now()))
        name, data = rows.object_name(head.number), rows.build_lines([header]) + body
        with suppress(ObjectExists):  # a put of the previous holder has arrived late, or this one was repeated
            volume.target.put(name, [data])
            volume.set_note("head", **head._replace(token="")._asdict())
            if b"".join(volume.target.get(name)) != data:
                raise TargetError(f"{volume.target.url} returned different data than was written", errno.EIO)
            return
    raise TargetError(f"{volume.target.url} does not list all objects of the catalog", errno.EIO)


def batches(values: Iterable[_Value], size: int) -> Iterator[list[_Value]]:
    """Yield lists of up to `size` values."""
    rest = iter(values)
    while batch := list(islice(rest, size)):
        yield batch


class CatalogKeeper:
    """Writer of the rows for all changes.  It keeps one bit for each inode in the catalog, to find deleted ones."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._known = InodeSet()
        """Inodes that exist according to the objects up to `_header`."""
        self._header = CatalogHeader()
        self._feed = ChangeFeed(volume)
        self._sweep_at = 0.0
        """Uptime before which the next search for deleted inodes must not begin."""
        self._may_have_deletions = True

    def update(self) -> None:
        """Bring the catalog up to date.  After an exception, use a new keeper."""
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
        volume.set_note("catalog", volume=head.volume, cursor=self._feed.cursor, time=begun)

    def write_full(self) -> int:
        """Put a row for every inode, orphans too; return the first object.  An unreadable inode is an error."""
        volume = self._volume
        begun = volume.clock.now()
        with volume.locked(RECORDS):
            head = owned_head(volume)
        self._load(head)
        # an inode may move to an earlier place in the index during a walk, but then in a new transaction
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
        """Read the new objects of the chain; return False if it cannot restore the volume."""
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
        # first the files that have replaced them, or a restore would know neither
        self._may_have_deletions = self._put_changes()
        self._put(gone, is_strict=False)

    def _put(self, inos: Iterable[int], *, is_strict: bool) -> bool:
        """Put the rows of inodes, which need not exist; return True if there were any.

        The rows of each object are read and put under one hold of the lock, so that no later row is older.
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
        """Yield the rows of inodes, each of which is removed from `rest`."""
        for ino, found in self._volume.describe_all(list(rest)):
            del rest[ino]
            if not isinstance(found, ScoutfsError):
                yield CatalogRow.of(found, self._volume.policy) if found else CatalogRow(ino)
            elif is_strict:
                raise found
            else:
                report_damage(self._volume, ino, found)
