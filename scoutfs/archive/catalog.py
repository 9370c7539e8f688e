"""Catalog on the target: a chain of numbered objects, which also decides which volume owns the archive (spec 08 §6).

Fencing does not reach the target.  So a volume notes the token of its next object before it puts that, and a volume
that finds any other object after its last one stops writing: another volume, or a clone of this one, has been there.
"""

from __future__ import annotations

import errno
import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, islice
from typing import NamedTuple, TypeVar

from scoutfs.api import rule_text
from scoutfs.archive import rows
from scoutfs.archive.contents import ATTEMPTS
from scoutfs.archive.lock_files import RECORDS
from scoutfs.archive.rows import CatalogHeader, CatalogRow, DamagedCatalog
from scoutfs.archive.scanner import ChangeFeed, skipping_damage
from scoutfs.archive.targets import NoSuchObject, ObjectExists, StoredObject, Target, TargetError
from scoutfs.archive.volume import ArchivedVolume

ROWS_MAX = 5000
"""Number of changed inodes in one object."""
SWEEP_SHARE = 0.05
"""Largest share of the time for the search for deleted inodes, which reads the whole index."""
READS_ONLY = (
    "this volume has read-only access to the archive; if no other volume still uses it, run scoutfs archive adopt DIR"
)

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
    head, target = CatalogHead(**volume.note("head")), volume.target
    if not head.volume:
        raise TargetError(READS_ONLY, errno.EROFS)
    if not volume.policy.fsid:
        volume.set_policy(volume.policy)  # from now on version 0.2.0 refuses to work on this archive
    last = max(objects(target, head.number), default=0)
    if head.token and last == head.number + 1 and read(target, last)[0].token == head.token:
        head = head._replace(number=last, token="")
    if last > head.number:
        raise TargetError(
            f"another volume, or a copy of this one, writes to {target.url}, so {READS_ONLY}", errno.EROFS
        )
    if last < head.number:
        text = f"{target.url} has lost {rows.object_name(head.number)}, and perhaps more"
        raise TargetError(f"{text}: run scoutfs archive adopt DIR, then scoutfs archive verify DIR", errno.EROFS)
    return head


def append(volume: ArchivedVolume, new: Iterable[CatalogRow], full_after: CatalogHead | None = None) -> int:
    """Put rows, read them back, and return the number of their object; the caller holds `RECORDS`.

    full_after: end of the chain before the full catalog that this object completes
    """
    body = rows.build_lines(chain(new, [CatalogRow()]))
    rules = sorted(map(rule_text, volume.quota_rules()))
    for _ in range(ATTEMPTS):
        head = owned_head(volume)
        head = head._replace(token=head.token or secrets.token_hex(16))
        volume.set_note("head", **head._asdict())
        volume.sync()
        base = full_after.number + 1 if full_after and full_after.volume == head.volume else 0
        head = head._replace(number=head.number + 1, base=max(base, head.base))
        data = (
            rows.build_lines([CatalogHeader(*head, volume.policy.build().decode(), rules, int(volume.clock.now()))])
            + body
        )
        with suppress(ObjectExists):  # a put of the previous holder has arrived late, or this one was repeated
            volume.target.put(name := rows.object_name(head.number), [data])
            volume.set_note("head", **head._replace(token="")._asdict())
            if b"".join(volume.target.get(name)) != data:
                raise TargetError(f"{volume.target.url} returned different data than was written", errno.EIO)
            return head.number
    raise TargetError(f"{volume.target.url} does not list all objects of the catalog", errno.EIO)


def batches(values: Iterable[_Value], size: int) -> Iterator[list[_Value]]:
    """Yield lists of up to `size` values."""
    rest = iter(values)
    while batch := list(islice(rest, size)):
        yield batch


class CatalogKeeper:
    """Writer of the rows for all changes.  It keeps one bit for each inode in the catalog, to find deleted ones."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume, self._known = volume, defaultdict[int, int](int)
        self._header = CatalogHeader()
        self._feed = ChangeFeed(volume)
        self._sweep_at, self._may_have_deletions = 0.0, True

    def update(self) -> None:
        """Bring the catalog up to date.  After an exception, use a new keeper."""
        volume, begun = self._volume, time.time()
        with volume.locked(RECORDS):
            head = owned_head(volume)
        if not self._load(head):
            self.write_full()
        if self._put(chain.from_iterable(self._feed.poll()), is_strict=False):
            self._may_have_deletions = True
        rules = sorted(map(rule_text, volume.quota_rules()))
        if self._load(CatalogHead(**volume.note("head"))) and rules != self._header.quota_rules:
            with volume.locked(RECORDS):
                append(volume, ())
        if self._may_have_deletions and (now := time.monotonic()) >= self._sweep_at:
            live = self._live()
            self._sweep_at = now + (time.monotonic() - now) / SWEEP_SHARE
            gone = _inos({at: bits & ~live[at] for at, bits in self._known.items()})
            # first the files that have replaced them, or a restore would know neither
            self._may_have_deletions = self._put(chain.from_iterable(self._feed.poll()), is_strict=False)
            self._put(gone, is_strict=False)
        volume.set_note("catalog", volume=head.volume, cursor=self._feed.cursor, time=begun)

    def write_full(self) -> int:
        """Put a row for every inode, orphans too; return the first object.  An unreadable inode is an error."""
        volume, begun = self._volume, time.time()
        with volume.locked(RECORDS):
            head = owned_head(volume)
        self._load(head)
        # an inode may move to an earlier place in the index during a walk, but then in a new transaction
        self._feed = ChangeFeed(volume)
        inos = self._known.copy()
        for ino in chain.from_iterable(chain(self._feed.poll(), self._feed.poll())):
            inos[ino >> 10] |= 1 << (ino & 1023)
        self._put(_inos(inos), is_strict=True)
        with volume.locked(RECORDS):
            append(volume, (), head)
        volume.set_note("catalog", volume=head.volume, cursor=self._feed.cursor, time=begun)
        return head.number + 1

    def _load(self, head: CatalogHead) -> bool:
        """Read the new objects of the chain; return False if it cannot restore the volume."""
        if (head.base, head.volume) != (self._header.base, self._header.volume):
            note = self._volume.note("catalog")
            self._feed = ChangeFeed(self._volume, note["cursor"] if note.get("volume") == head.volume else -1)
            self._header, self._may_have_deletions = CatalogHeader(head.base - 1, head.base, head.volume), True
            self._known.clear()
        try:
            while head.base and self._header.number < head.number:
                header, found = read(self._volume.target, self._header.number + 1)
                for row in found:
                    bit = 1 << (row.ino & 1023)
                    self._known[row.ino >> 10] = self._known[row.ino >> 10] & ~bit | (bit if row.mode else 0)
                self._header = header._replace(base=head.base)
        except DamagedCatalog:
            return False
        return head.base != 0

    def _live(self) -> defaultdict[int, int]:
        found = defaultdict[int, int](int)
        for ino in chain.from_iterable(ChangeFeed(self._volume).poll()):
            found[ino >> 10] |= 1 << (ino & 1023)
        return found

    def _put(self, inos: Iterable[int], *, is_strict: bool) -> bool:
        """Put the rows of inodes, which need not exist; return True if there were any."""
        volume, batch = self._volume, []
        for batch in batches((ino for ino in inos if ino not in volume.own_inos), ROWS_MAX):
            with volume.locked(RECORDS):
                append(volume, self._rows(batch, is_strict))
        return bool(batch)

    def _rows(self, inos: list[int], is_strict: bool) -> Iterator[CatalogRow]:
        for ino in inos:
            with nullcontext() if is_strict else skipping_damage(self._volume, ino):
                file = self._volume.describe(ino, committed=True)
                yield CatalogRow.of(file, self._volume.policy) if file else CatalogRow(ino)


def _inos(groups: dict[int, int]) -> Iterator[int]:
    for at, bits in sorted(groups.items()):
        yield from (at << 10 | bit for bit in range(bits.bit_length()) if bits >> bit & 1)
