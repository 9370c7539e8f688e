"""Administrative operations: create an archive, change its settings or its owner, and pin or skip files."""

import errno
import os
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from scoutfs.api import ScoutfsError
from scoutfs.archive.catalog import catalog, index
from scoutfs.archive.catalog.catalog import CatalogHead, CatalogKeeper
from scoutfs.archive.catalog.rows import DamagedCatalog
from scoutfs.archive.catalog.timeline import Timeline
from scoutfs.archive.files import key_note, marks
from scoutfs.archive.files.lock_files import PACKS, RECORDS, ROOT_INO
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.policy import END_HOLD, Policy
from scoutfs.archive.files.scanner import FileMarker, Scanner, readable_files
from scoutfs.archive.files.volume import ArchivedVolume, open_target
from scoutfs.archive.jobs import audit
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.targets import MARKER, Target, TargetError
from scoutfs.host.paths import file_type
from scoutfs.host.sizes import count_text


def init(
    volume: ArchivedVolume,
    url: str,
    settings: Sequence[str],
    *,
    force: bool = False,
    save_key: Callable[[ArchiveKey], None] | None = None,
) -> None:
    """Set up a new archive: test the target at `url`, then store the policy on the volume.  Raises ScoutfsError.

    force: replace an existing archive, provided that no file depends on it
    save_key: if given, the archive is encrypted; this function must store the recovery key durably, or raise an error
    """
    with volume.locked(PACKS), volume.locked(RECORDS):
        if volume.stored_policy:
            _check_unneeded(volume, force)
        elif catalog.is_repaired(volume) and not force:
            text = f"a repair has lost the settings of the archive of {volume.name}, which offline files may need"
            remedy = "run scoutfs archive restore --merge DIR TARGET; only if that archive is gone, add --force here"
            raise ScoutfsError(f"{text}: {remedy}", errno.EEXIST)
        # Reuse the name from an interrupted attempt, which may already have written its marker to the target.
        earlier = volume.note("init").get("archive", "")
        key = volume.key(earlier)
        if bool(key) != bool(save_key):
            key = ArchiveKey.new() if save_key else None
            name = key.archive if key else secrets.token_hex(8)
        else:
            name = earlier or secrets.token_hex(8)
        policy = Policy(name, url, is_encrypted=bool(key)).changed(settings)
        target = _checked_target(volume, policy, key)
        taken = (
            f"{url} holds the archive of another volume: choose another location, or restore it with scoutfs archive"
            " restore DIR TARGET"
        )
        found = target.marker().partition(" ")[0]
        if found not in ("", earlier) or any(target.list("catalog")) or any(target.list("packs")):
            raise ScoutfsError(taken, errno.EEXIST)
        if found not in ("", name):
            target.delete(MARKER)
        volume.set_note("init", archive=name)
        volume.sync()
        if key and save_key:
            volume.set_key(key, is_tried=False)
            save_key(key)
        target.put_marker()
        target.check()
        target.test()
        for note in ("init", "catalog", "collect", "scrub", "restore"):
            volume.set_note(note)
        volume.set_note("head", **CatalogHead(0, 1, secrets.token_hex(8))._asdict())
        volume.set_hidden(ROOT_INO, {marks.REPAIRED: None})  # there is no catalog to compare the volume with
        volume.set_policy(policy)
        for note in volume.notes(key_note.NOTES).keys() - {key_note.NOTES + name}:
            volume.remove_note(note)
        catalog.append(volume, ())


def try_key(volume: ArchivedVolume, key: ArchiveKey) -> bool:
    """Decrypt a part of the catalog with a recovery key, and note that it works.  Raises ScoutfsError.

    Return True if the volume had lost its key.  It gets it back even if the target is out of reach.
    """
    policy = volume.policy
    if not policy.is_encrypted:
        raise ScoutfsError(f"the archive of {volume.name} is not encrypted, so it has no key", errno.EINVAL)
    if key.archive != policy.archive:
        text = f"wrong key: it belongs to the archive {key.archive}, but {volume.name} has the archive {policy.archive}"
        raise ScoutfsError(text, errno.EKEYREJECTED)
    was_lost = volume.key(policy.archive) is None
    if was_lost:
        volume.set_key(key, is_tried=False)
    timeline = Timeline(open_target(policy, key), volume.clock.now())
    if not any(timeline.headers_back(timeline.last_at(None))):
        raise ScoutfsError(f"the key is right, but {policy.target} has no intact catalog", errno.EBADMSG)
    volume.set_key(key, is_tried=True)
    return was_lost


def change(volume: ArchivedVolume, settings: Sequence[str], *, force: bool = False) -> None:
    """Apply NAME=VALUE settings to the policy.  Raises ScoutfsError.

    A new target must hold the same archive.  Unless `force` is set, it must also be a complete mirror.
    """
    with volume.locked(RECORDS):
        policy = volume.policy.changed(settings)
        if policy.location == volume.policy.location:
            volume.set_policy(policy)
            # A restore or a repair reads the settings from the catalog.  If this fails, the next object carries them.
            with suppress(TargetError):
                catalog.append(volume, ())
            return
    with volume.locked(PACKS), volume.locked(RECORDS):
        policy = volume.policy.changed(settings)
        target = _checked_target(volume, policy, volume.key(policy.archive))
        target.check()
        if not force:
            _check_mirror(volume, target)
        volume.set_policy(policy)


def adopt(volume: ArchivedVolume, *, force: bool = False) -> None:
    """Make this volume the owner of its archive.  Any previous owner is left with read-only access.

    force: adopt even if the archive may have files that this volume lacks; it is then put on hold to protect them
    """
    reconcile(volume)
    with volume.locked(PACKS), volume.locked(RECORDS):
        head = CatalogHead(**volume.note("head"))
        last = max(catalog.objects(volume.target), default=0)
        if risk := _adoption_risk(volume, head, last):
            if not force:
                consequence = f"with --force, nothing is deleted from the archive until you run {END_HOLD}"
                raise ScoutfsError(f"{risk}; {consequence}", errno.EBUSY)
            volume.set_policy(_policy_after_forced_adoption(volume, last))
        index.prune(volume.target, 1, last)
        volume.set_note("restore")
        volume.set_note("head", **CatalogHead(last, 0, secrets.token_hex(8))._asdict())
        catalog.append(volume, ())
    CatalogKeeper(volume).write_full()
    volume.sync()


def end_hold(volume: ArchivedVolume) -> None:
    """Lift the hold on the archive, so that the collector may delete copies again.

    Files that are in the archive but missing from the volume are then treated as deliberately deleted.
    """
    reconcile(volume)
    with volume.locked(PACKS), volume.locked(RECORDS):
        catalog.owned_head(volume)
        if volume.policy.hold:
            volume.set_note("rounds")  # restarts the keep-deleted period
            volume.set_policy(volume.policy._replace(hold=""))
            catalog.append(volume, ())


def _policy_after_forced_adoption(volume: ArchivedVolume, last: int) -> Policy:
    policy = volume.policy
    with suppress(DamagedCatalog):  # the volume may be a snapshot with outdated settings
        policy = policy.tightened_to(Policy.parse(catalog.read(volume.target, last)[0].policy))
    loss = "the archive may have files, or newer versions, that this volume lacked when it was adopted"
    return policy.held(f"{loss}: look at them with scoutfs archive undelete --at catalog:{last} --to DIR/old DIR")


def _adoption_risk(volume: ArchivedVolume, head: CatalogHead, last: int) -> str:
    """Return the reason why adopting the archive could lose files, or "" if it is safe."""
    if restore := volume.note("restore"):
        reason = restore.get("reason", "it was interrupted")
        remedy = "run scoutfs archive restore DIR TARGET"
        warning = "quota limits and the owners and modes of directories are missing until a restore has run to its end"
        return f"the restore is incomplete ({reason}): {remedy}; {warning}"
    if last > head.number:
        return "the archive is newer than this volume, so another volume may still be using it"
    return ""


def set_rule(volume: ArchivedVolume, inos: Sequence[int], rule: bytes | None) -> None:
    """Pin or skip files and directory trees.  `rule` is PIN, SKIP, or None to remove their rules.

    The rule takes effect immediately, because every copy and release looks it up.  The marks of the files below a
    directory are updated later, by `update_marks` or when the service next visits them.
    """
    with volume.locked(RECORDS):
        for ino in inos:
            volume.set_hidden(ino, {marks.RULE: rule})
        volume.sync()


def update_marks(volume: ArchivedVolume, inos: Iterable[int]) -> None:
    """Update the work queues and totals of files to match their current pin or skip rules."""
    volume.refresh()
    marker = FileMarker(volume)
    for file in readable_files(volume, inos):
        marker.mark(file)


def is_on_volume(volume: ArchivedVolume, place: Path) -> bool:
    """Return True if a directory, given without symbolic links, is on any mount of the volume."""
    fsid = (volume.root / ".scoutfs/fsid").read_text()
    # Another mount of the same volume has a different st_dev, so compare the fsids too.
    fsid_files = (each / ".scoutfs/fsid" for each in (place, *place.parents))
    is_same_mount = place.stat().st_dev == volume.root.stat().st_dev
    return is_same_mount or any(file_type(path) and path.read_text() == fsid for path in fsid_files)


def _check_mirror(volume: ArchivedVolume, mirror: Target) -> None:
    """Raise ScoutfsError unless `mirror` can restore the volume and has every object that is on the old target."""
    head = CatalogHead(**volume.note("head"))
    stored = _contents(mirror)
    lacking = list[str]()
    with suppress(TargetError):  # the old target may no longer exist
        lacking = sorted(name for name, size in _contents(volume.target).items() if stored.get(name) != size)
    if lacking:
        problem = f"lacks {count_text(len(lacking), 'object')}, such as {lacking[0]}"
    else:
        problem = _restore_problem(mirror, head, stored)
    if problem:
        remedy = "stop scoutfs-archive on all hosts, and complete the mirror; if no better one exists, add --force"
        raise ScoutfsError(f"{mirror.url} {problem}: {remedy}", errno.ENOENT)


def _restore_problem(mirror: Target, head: CatalogHead, stored: dict[str, int]) -> str:
    try:
        # a restored volume has no base of its own
        base = head.base or catalog.read(mirror, head.number)[0].base or head.number
    except DamagedCatalog as error:
        return f"is incomplete: {error}"
    survey = audit.survey(mirror, base, head._replace(base=base), stored)
    if survey.damage:
        return f"is incomplete: {survey.damage[min(survey.damage)]}"
    count = sum(1 for _ in survey.suspects)
    return f"lacks the copies of {count_text(count, 'file')}" if count else ""


def _contents(target: Target) -> dict[str, int]:
    """Return {name: size} for the target's catalog and pack objects, ignoring unfinished uploads."""
    listed = (each for folder in ("catalog", "packs") for each in target.list(folder))
    return {each.name: each.size for each in listed if not each.name.endswith(".tmp")}


def _check_unneeded(volume: ArchivedVolume, force: bool) -> None:
    if not force:
        text = (
            f"{volume.name} has the archive {volume.policy.target}: change it with scoutfs archive set DIR"
            " target=TARGET"
        )
        raise ScoutfsError(f"{text}, or start a new one with --force", errno.EEXIST)
    volume.sync()
    Scanner(volume).run()
    needed = ArchiveState.OFFLINE, ArchiveState.LOST, ArchiveState.CONFLICT
    if count := sum(total.count for total in volume.totals(marks.TOTALS) if total.name[1] in needed):
        text = f"{volume.policy.target} has the data of {count_text(count, 'offline file')}"
        raise ScoutfsError(f"{text}: recall or delete all offline files", errno.EBUSY)


def _checked_target(volume: ArchivedVolume, policy: Policy, key: ArchiveKey | None) -> Target:
    if policy.target.startswith("/"):
        if not os.path.isdir(policy.target):
            remedy = "create it, or mount its storage; write an S3 target as s3://BUCKET/PREFIX"
            raise ScoutfsError(f"{policy.target} is not a directory: {remedy}", errno.ENOENT)
        if is_on_volume(volume, Path(policy.target).resolve()):
            raise ScoutfsError(f"{policy.target} is on the volume itself: choose other storage")
    return open_target(policy, key, volume.logged_upload)
