"""Changes by the administrator: a new archive, its settings, its owner, and the rules for trees."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from scoutfs.api import ScoutfsError
from scoutfs.archive import catalog, marks
from scoutfs.archive.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.lock_files import PACKS, RECORDS
from scoutfs.archive.marks import ArchiveState
from scoutfs.archive.policy import Policy
from scoutfs.archive.scanner import FileMarker, Scanner, readable_files
from scoutfs.archive.targets import MARKER, ObjectExists, Target, TargetError
from scoutfs.archive.volume import ArchivedVolume, open_target


def init(volume: ArchivedVolume, url: str, settings: Sequence[str], *, force: bool = False) -> None:
    """Try a target, and store the policy.  `force` replaces an archive on which no file depends."""
    with volume.locked(PACKS), volume.locked(RECORDS):
        if volume.stored_policy:
            _check_unneeded(volume, force)
        # an interrupted attempt may have left its marker
        name = volume.note("init").get("archive") or secrets.token_hex(8)
        target = _checked_target(volume, policy := Policy(name, url).changed(settings))
        taken = (
            f"{url} holds the archive of another volume: choose another location, or restore it with scoutfs archive"
            " restore DIR TARGET"
        )
        if target.marker() not in ("", name) or any(target.list("catalog")) or any(target.list("packs")):
            raise ScoutfsError(taken, errno.EEXIST)
        volume.set_note("init", archive=name)
        volume.sync()
        with suppress(ObjectExists):
            target.put(MARKER, [f"{name}\n".encode()])
        target.check()
        _try(target)
        for note in ("init", "catalog", "collect"):
            volume.set_note(note)
        volume.set_note("head", **CatalogHead(0, 1, secrets.token_hex(8))._asdict())
        volume.set_policy(policy)
        catalog.append(volume, ())


def change(volume: ArchivedVolume, settings: Sequence[str]) -> None:
    """Change settings.  A new target must hold the same archive."""
    with volume.locked(RECORDS):
        if (policy := volume.policy.changed(settings))[:3] == volume.policy[:3]:
            return volume.set_policy(policy)
    with volume.locked(PACKS), volume.locked(RECORDS):
        target = _checked_target(volume, policy := volume.policy.changed(settings))
        target.check()
        missing = set[tuple[str, int]]()
        with suppress(TargetError):  # the old place may be gone
            missing = _contents(volume.target)
        if missing := missing - _contents(target):
            text = f"{target.url} lacks {len(missing)} objects, such as {min(missing)[0]}"
            raise ScoutfsError(f"{text}: stop scoutfs-archive on all hosts, and copy them first", errno.ENOENT)
        return volume.set_policy(policy)


def adopt(volume: ArchivedVolume, *, force: bool = False) -> None:
    """Make a volume the owner of its archive; any other one only reads from then on."""
    with volume.locked(PACKS), volume.locked(RECORDS):
        head, last = CatalogHead(**volume.note("head")), max(catalog.objects(volume.target), default=0)
        if volume.note("restore"):
            raise ScoutfsError("the restore was interrupted: recreate the volume and restore again", errno.EINVAL)
        if last > head.number and not force:
            text = "the archive is newer than this volume, so another volume may still be using it; with --force, that"
            raise ScoutfsError(
                f"{text} volume loses the files that are missing here once keep-deleted expires", errno.EBUSY
            )
        volume.set_note("head", **CatalogHead(last, 0, secrets.token_hex(8))._asdict())
        catalog.append(volume, ())
    CatalogKeeper(volume).write_full()
    volume.sync()


def set_rule(volume: ArchivedVolume, inos: Sequence[int], rule: bytes | None) -> None:
    """Pin or skip files and trees; None removes their rules.

    The rule holds at once, since each copy and release looks it up.  The marks of the files below a directory follow
    with `update_marks`, or when the service comes across them.
    """
    with volume.locked(RECORDS):
        for ino in inos:
            volume.set_hidden(ino, {marks.RULE: rule})
        volume.sync()


def update_marks(volume: ArchivedVolume, inos: Iterable[int]) -> None:
    """Move files to the queues and totals that their rules demand."""
    volume.refresh()
    marker = FileMarker(volume)
    for file in readable_files(volume, inos):
        marker.mark(file)


def _contents(target: Target) -> set[tuple[str, int]]:
    return {(each.name, each.size) for folder in ("catalog", "packs") for each in target.list(folder)}


def _check_unneeded(volume: ArchivedVolume, force: bool) -> None:
    if not force:
        text = (
            f"{volume.name} has the archive {volume.policy.target}: change it with scoutfs archive set DIR"
            " target=TARGET"
        )
        raise ScoutfsError(f"{text}, or start a new one with --force", errno.EEXIST)
    volume.sync()
    Scanner(volume).run()
    needed = ArchiveState.OFFLINE, ArchiveState.LOST
    if count := sum(total.count for total in volume.totals(marks.TOTALS) if total.name[1] in needed):
        raise ScoutfsError(f"{count} offline files need {volume.policy.target}: recall or delete them", errno.EBUSY)


def _checked_target(volume: ArchivedVolume, policy: Policy) -> Target:
    if policy.target.startswith("/"):
        if not os.path.isdir(policy.target):
            raise ScoutfsError(f"{policy.target} is not a directory: create it, or mount its storage", errno.ENOENT)
        fsid, place = (volume.root / ".scoutfs/fsid").read_text(), Path(policy.target).resolve()
        ids = (each / ".scoutfs/fsid" for each in (place, *place.parents))
        if place.stat().st_dev == volume.root.stat().st_dev or any(
            it.exists() and it.read_text() == fsid for it in ids
        ):
            raise ScoutfsError(f"{policy.target} is on the volume itself: choose other storage")
    return open_target(policy)


def _try(target: Target) -> None:
    """Raise TargetError unless a target can put without replacing, get a range, list and delete."""
    name, data = f"condemned/test-{secrets.token_hex(8)}", secrets.token_bytes(100)
    target.put(name, [data])
    try:
        with suppress(ObjectExists):
            target.put(name, [data])
            raise TargetError(
                f"{target.url} ignores If-None-Match, which prevents conflicting writes: upgrade the server"
            )
        if b"".join(target.get(name, 10, 20)) != data[10:30] or name not in (
            it.name for it in target.list("condemned")
        ):
            raise TargetError(f"{target.url} returned different data than was written", errno.EIO)
    finally:
        target.delete(name)
