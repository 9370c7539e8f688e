"""The actions of `scoutfs archive` that take a list of files, such as `copy`, `release` and `recall`.

When run by root, the command does the work itself.  For other users, it asks the archive service to do it.
"""

import argparse
import errno
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, groupby
from typing import NamedTuple

from scoutfs.api import Description, MountedVolume
from scoutfs.archive import administration
from scoutfs.archive.catalog.catalog import batches
from scoutfs.archive.files import marks, policy
from scoutfs.archive.files.lock_files import FOLDER
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import ArchivedVolume, no_archive, read_fsid
from scoutfs.archive.jobs import audit, copier, holdings, pipeline, recall, releaser
from scoutfs.archive.jobs.queue_releaser import standing_by
from scoutfs.archive.jobs.recall_meter import RecallMeter
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.jobs.status import hold_text
from scoutfs.archive.restore import conflicts
from scoutfs.archive.targets.packs import BLOCK_SIZE
from scoutfs.archive.targets.targets import TargetError
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.quoting import quoting
from scoutfs.tools.archive.mounts import mount_point, opened
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.path_lists import listed_rows
from scoutfs.tools.progress import shown_progress
from scoutfs.tools.reading.problems import Problems


class _Found(NamedTuple):
    """A regular file to process.  `is_named` is True if the user named it directly, not a directory above it."""

    path: str
    status: os.stat_result
    is_named: bool


def run(args: argparse.Namespace) -> int:
    """Apply the action `args.action` to the given files, and return the exit status."""
    problems = Problems(f"archive {args.action}")
    paths = given_paths(args)
    if args.action in ("pin", "skip"):
        paths = list(paths)
        for root, same in groupby(paths, mount_point):
            with opened(root) as volume:
                rule = None if args.remove else args.action.encode()
                # Skip symbolic links, which a user could have pointed anywhere.  The walk below reports them.
                inos = [found.st_ino for found in map(os.lstat, same) if not stat.S_ISLNK(found.st_mode)]
                administration.set_rule(volume, inos, rule)
    if args.action == "verify" and len(args.operands) == 1 and os.path.ismount(args.operands[0]):
        _verify_volume(args, args.operands[0], problems)
    else:
        _run_on_files(args, paths, problems)
    return problems.status


def _verify_volume(args: argparse.Namespace, root: str, problems: Problems) -> None:
    """Verify the archived copy of every file on the volume, including files without a path, and then the catalog."""
    with opened(root) as volume:
        begun = volume.clock.now()
        reconcile(volume)
        ancestry = Ancestry(volume)
        with shown_progress(lambda: None, wanted=not (args.json and sys.stdout.isatty())) as advance:
            for ino, error in audit.verify_all(volume, lambda size: advance(0, size)):
                advance(1, 0)
                if error or args.json:
                    path = os.path.join(root, os.fsdecode(audit.path_of(volume, ancestry, ino)))
                    _show(args, path, {"error": str(error)} if error else {}, problems)
        if not problems.status:
            audit.note_all_verified(volume, begun)
        for text in audit.check_chain(volume):
            problems(os.fsencode(root), text)
        if volume.policy.hold:
            problems(os.fsencode(root), hold_text(volume.policy))


def _run_on_files(args: argparse.Namespace, paths: Iterable[str], problems: Problems) -> None:
    prints = (args.json or args.action == "ls") and sys.stdout.isatty()
    with shown_progress(lambda: None, wanted=not prints) as advance:
        for _, on_device in groupby(_regular_files(paths, problems), lambda found: found.status.st_dev):
            for batch in batches(on_device, copier.FILES_MAX):
                for path, result in _results(args, batch, lambda size: advance(0, size)):
                    advance(1, 0)
                    _show(args, path, result, problems)


def _show(args: argparse.Namespace, path: str, result: dict[str, object], problems: Problems) -> None:
    if "error" in result:
        problems(os.fsencode(path), str(result["error"]))
    if args.json:
        print(json_line(json_name("file", path) | result), end="")
    elif "state" in result:
        line = "{state:9} {size:>14} ".format_map(result).encode()
        sys.stdout.buffer.write(line + quoting()(os.fsencode(path)) + b"\n")


def given_paths(args: argparse.Namespace) -> Iterable[str]:
    """Return the paths given as operands or in the --files-from list.  Raises UsageError unless exactly one is used."""
    if bool(args.operands) == (args.files_from is not None):
        raise UsageError("give the files either as operands or with --files-from")
    rows = listed_rows(args.files_from, 1, null=args.null, discards_data=args.action == "resolve")
    return args.operands or (row[0] for row in rows)


def _regular_files(paths: Iterable[str], problems: Problems) -> Iterator[_Found]:
    """Yield the regular files at or below `paths`, without following symbolic links or entering other filesystems."""
    for top in paths:
        stack = [iter([top])]
        device = None
        while stack:
            path = next(stack[-1], None)
            if path is None:
                stack.pop()
                continue
            try:
                found = os.lstat(path)
                if device is None:
                    device = found.st_dev
                if stat.S_ISDIR(found.st_mode) and found.st_dev == device and not _is_lock_folder(path):
                    stack.append(entry.path for entry in os.scandir(path))
                elif stat.S_ISREG(found.st_mode):
                    yield _Found(path, found, path is top)
                elif path is top and stat.S_ISLNK(found.st_mode):
                    problems(os.fsencode(path), "a symbolic link: name its target")
            except (OSError, ValueError) as error:
                problems(os.fsencode(path), error if isinstance(error, OSError) else str(error))


def _is_lock_folder(path: str) -> bool:
    parent, name = os.path.split(path)
    return name == FOLDER and os.path.ismount(parent or ".")


def _results(
    args: argparse.Namespace, batch: list[_Found], progress: copier.Progress
) -> Iterator[tuple[str, dict[str, object]]]:
    """Apply the action to a batch of files on one mount, and yield (path, result fields for `--json`) for each."""
    root = mount_point(batch[0].path)
    if os.stat(root).st_dev != batch[0].status.st_dev:
        raise ScoutfsError(f"{batch[0].path} was replaced concurrently", errno.ESTALE)
    if args.action == "ls" or (os.geteuid() and args.action in ("release", "recall")):
        yield from _without_target(args.action, root, batch)
        return
    paths: dict[int, list[str]] = {}
    for found in batch:
        paths.setdefault(found.status.st_ino, []).append(found.path)
    named = {found.status.st_ino for found in batch if found.is_named}
    with opened(root) as volume:
        reconcile(volume)
        for ino, error in _work(args, volume, list(paths), named, progress):
            for path in paths[ino]:
                yield path, {"error": str(error)} if error else {}
        if args.action in ("copy", "release"):
            with suppress(TargetError):  # the service counts it later
                holdings.add_catalog(volume)
        volume.sync()


def _work(
    args: argparse.Namespace, volume: ArchivedVolume, inos: list[int], named: set[int], progress: copier.Progress
) -> Iterable[copier.Outcome]:
    if args.action == "copy":
        return chain.from_iterable(copier.copy(volume, inos, progress))
    if args.action == "release":
        return pipeline.copy_and_release(volume, inos, progress)
    if args.action == "verify":
        return releaser.verify(volume, inos, progress)
    if args.action == "resolve":
        with volume.creating_offline_files(), standing_by(volume):
            return list(conflicts.resolve(volume, inos, args.take, named))
    if args.action in ("pin", "skip"):
        administration.update_marks(volume, inos)
        if args.remove:
            return [(ino, None) for ino in inos]
    return _recall(volume, inos, progress)


def _recall(volume: ArchivedVolume, inos: list[int], progress: copier.Progress) -> Iterator[copier.Outcome]:
    meter = RecallMeter(volume)

    def count(size: int) -> None:
        meter.count(size)
        meter.publish_if_due()
        progress(size)

    try:
        with standing_by(volume):
            yield from recall.recall_all(volume, inos, count)
    finally:
        meter.publish()


def _without_target(action: str, root: str, batch: list[_Found]) -> Iterator[tuple[str, dict[str, object]]]:
    """Handle an action that this process can do without the archive target: `ls`, or a user's release or recall."""
    stored = _xattrs(root, policy.XATTR)
    if not stored:
        raise no_archive(root)
    settings = policy.Policy.parse(stored[policy.XATTR])
    if not settings.belongs_to(read_fsid(root)):
        raise no_archive(root)
    with MountedVolume(root) as volume:
        ancestry = Ancestry(volume)
        for path, found, _ in batch:
            try:
                file = volume.describe(found.st_ino) if os.geteuid() == 0 else None
                if not file:
                    file = _as_user(action, path)
            except (ScoutfsError, OSError) as error:
                yield path, {"error": getattr(error, "strerror", None) or str(error).removeprefix(f"{path}: ")}
                continue
            state = marks.state_of(file, settings, ancestry.rule(file))
            record = marks.current_record(file, settings)
            fields: dict[str, object] = {"state": state.name.lower(), "size": file.inode.size}
            online = min(file.inode.online_blocks * BLOCK_SIZE, file.inode.size)
            if state is ArchiveState.OFFLINE and online:
                fields["state"] = "partial"
            fields |= {
                "online_bytes": online,
                "objects": record.objects() if record else [],
                "reason": marks.conflict(file) or marks.failure(file) or None,
            }
            if action == "release" and file.inode.online_blocks:
                fields["state"] = "requested"
            yield path, {} if action == "recall" else fields


def _as_user(action: str, path: str) -> Description:
    """Run an action on a file as an unprivileged user, and return the part of its state that the user may read.

    A release or recall is only requested here; the archive service carries it out.
    """
    with MountedVolume(path) as file:
        if action == "release" and file.own_inode().online_blocks:
            os.setxattr(file.fileno(), marks.REQUEST, b"")
        if action == "recall":
            file.want_recall()
        # Reading an offline file makes the service recall it.
        while action == "recall" and file.own_inode().offline_blocks and os.read(file.fileno(), 1 << 20):
            pass
        skipped = marks.total_name(0, ArchiveState.SKIPPED)
        xattrs = _xattrs(file.fileno(), marks.RECORD, marks.FAILURE, marks.CONFLICT, marks.RELEASED, skipped)
        return Description(file.own_inode(), xattrs | ({marks.RULE: marks.SKIP} if skipped in xattrs else {}), [])


def _xattrs(file: str | int, *names: bytes) -> dict[bytes, bytes]:
    found = {}
    for name in names:
        try:
            found[name] = os.getxattr(file, name)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
    return found
