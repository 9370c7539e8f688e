"""Collection of the packs that nothing refers to (spec 08 §7).  It is the only code that deletes a copy.

Each record is in the catalog before it is on the volume, and each round begins with a full catalog.  So the catalogs of
`keep-deleted` show all references.  A pack without one is condemned, and deleted if it still has none in a round at
least a day later.  Any error ends the round.  All ages are by the clock of the target.

No pack can gain a reference once the catalogs that name it are gone, so a collector that was frozen does no harm.
"""

from __future__ import annotations

import secrets
import time
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from scoutfs.api import ScoutfsError
from scoutfs.archive import catalog, copier, packs
from scoutfs.archive.catalog import CatalogKeeper
from scoutfs.archive.lock_files import PACKS, RECORDS
from scoutfs.archive.policy import DAY
from scoutfs.archive.rows import DamagedCatalog
from scoutfs.archive.targets import ColdObject, Target, TargetError
from scoutfs.archive.volume import ArchivedVolume

GRACE = DAY
"""Seconds between the condemnation and the deletion of a pack."""
REPACK_SHARE, REPACK_GAIN = 0.25, 16 << 20
"""Share of live data below which the files of a pack move to a new one, if that frees at least so many bytes."""


class Collected(NamedTuple):
    """Result of a round, in packs and bytes."""

    condemned: int
    deleted: int
    deleted_bytes: int
    repacked: int

    def __str__(self) -> str:
        deleted = f"{self.deleted} deleted with {self.deleted_bytes} bytes"
        return f"packs: {deleted}, {self.condemned} to be deleted in a later round, {self.repacked} repacked"


def collect(volume: ArchivedVolume) -> Collected:
    """Run one round, and note its time and its error.  Raises ScoutfsError."""
    try:
        collected = _collect(volume)
    except TargetError:
        raise  # it will pass, and the service tries again soon
    except ScoutfsError as error:
        volume.set_note("collect", time=time.time(), error=str(error)[:400])
        raise
    volume.set_note("collect", time=time.time())
    return collected


def _collect(volume: ArchivedVolume) -> Collected:
    target, base = volume.target, CatalogKeeper(volume).write_full()
    with volume.locked(PACKS):
        stored = [(pack, each) for each in target.list("packs") if (pack := packs.pack_of(each.name))]
        # after the listing: this proves that the lock was held, so each listed pack has its rows or never gets any
        with volume.locked(RECORDS):
            last = catalog.owned_head(volume).number
    catalogs = catalog.objects(target)
    if last not in catalogs:
        raise DamagedCatalog(last, "it is missing")
    now = catalogs[last].time
    first = min(*catalogs, base)
    if expired := [number for number, it in catalogs.items() if it.time <= now - volume.policy.keep_deleted]:
        first = min(max(catalog.read(target, min(max(expired), last))[0].base, first), base)
    referenced, live = set[str](), Counter[str]()
    for number in range(first, last + 1):
        for row in catalog.read(target, number)[1]:
            if record := row.copy:
                referenced.add(record.pack)
                live[record.pack] += record.stored + 1024 if number >= base and row.is_current else 0
            elif row.record:
                raise DamagedCatalog(number, f"inode {row.ino} has a record that this version cannot read")
    verdicts = [each.name for each in target.list("condemned") if each.time <= now - GRACE]
    due = {pack for name in verdicts for pack in b"".join(target.get(name)).decode(errors="replace").split()}
    with volume.locked(RECORDS):
        catalog.owned_head(volume)
    for number in sorted(catalogs):
        if number < first:
            target.delete(catalogs[number].name)
    dead = {pack for pack, _ in stored} - referenced
    if dead - due:
        target.put(f"condemned/{secrets.token_hex(16)}", ["\n".join(sorted(dead - due)).encode()])
    deleted = [each for pack, each in stored if pack in dead and pack in due]
    for name in [*(each.name for each in deleted), *verdicts]:
        target.delete(name)
    sparse = {
        pack
        for pack, each in stored
        if 0 < live[pack] < min(each.size * REPACK_SHARE, each.size - REPACK_GAIN) and _is_warm(target, each.name)
    }
    found = (row for number in range(base, last + 1) if sparse for row in catalog.read(target, number)[1])
    for _ in copier.copy(volume, (it.ino for it in found if it.copy and it.copy.pack in sparse), repack=True):
        pass
    return Collected(len(dead - due), len(dead & due), sum(each.size for each in deleted), len(sparse))


def _is_warm(target: Target, name: str) -> bool:
    with suppress(ColdObject):
        return any(target.get(name, 0, 1))
    return False
