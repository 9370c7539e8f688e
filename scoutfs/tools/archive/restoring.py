"""`scoutfs archive restore` and `undelete`: re-create a whole volume or single files from an archive."""

import argparse
import os
import re
import sys
from collections.abc import Callable
from datetime import datetime
from functools import cache, partial
from time import time_ns

from scoutfs.archive.catalog.history import Names
from scoutfs.archive.catalog.removals import Removal
from scoutfs.archive.catalog.timeline import CatalogNumber, Moment
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.restore import restore
from scoutfs.archive.restore.builder import Report
from scoutfs.archive.restore.listing import FileVersion
from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.host.quoting import quoting, shown
from scoutfs.tools.archive import files, keys
from scoutfs.tools.archive.mounts import opened, split_at_mount
from scoutfs.tools.json_output import json_line, json_name, json_time
from scoutfs.tools.progress import shown_progress
from scoutfs.tools.reading.problems import Problems
from scoutfs.tools.times import parse_time


def add_moment(parser: argparse.ArgumentParser) -> None:
    """Add the option `--at`, which selects an earlier state of the archive by time or by catalog number."""

    def time(text: str) -> Moment:
        if found := re.fullmatch(r"catalog:([0-9]{1,12})", text):
            return CatalogNumber(int(found[1]))
        return parse_time(text, time_ns()) / 10**9

    text = "as of a time such as '2026-05-01 12:00' or yesterday, or of catalog:NUMBER from undelete --list"
    parser.add_argument("--at", metavar="TIME", type=time, help=text)


def restore_volume(args: argparse.Namespace) -> int:
    """Run `scoutfs archive restore` and return the exit status."""
    key = None if args.recovery_key is None else keys.read_key(args.recovery_key)
    with opened(args.mount, needs_archive=False) as volume:
        work = partial(restore.restore, volume, args.target, args.endpoint_url, args.at, merge=args.merge, key=key)
        status = _make_files(args, volume.name, work)
        if args.json:
            return status
        if volume.note("restore"):
            print("The restore is incomplete.  Fix the problems above, and run the same command again.")
        elif not volume.note("head").get("volume"):
            adopt = f"If the old volume is gone, run scoutfs archive adopt {volume.name}"
            print(f"The volume has read-only access to the archive.  {adopt}")
    return status


def undelete(args: argparse.Namespace) -> int:
    """Run `scoutfs archive undelete` and return the exit status."""

    def names(path: str) -> Names:
        root, found = split_at_mount(path)
        if root != volume.name:
            raise ScoutfsError(f"{path} is not on {volume.name}")
        return found

    if args.list and args.to:
        raise UsageError("--list restores nothing, so it takes no --to")
    if args.all_deleted and args.at is not None:
        raise UsageError("--all-deleted takes the last version of each file, so it takes no --at")
    paths = list(files.given_paths(args))
    if not paths:
        return 0
    with opened(split_at_mount(paths[0])[0]) as volume, volume.creating_offline_files():
        if args.list:
            return _list(args, volume, list(map(names, paths)))
        places = {old: names(args.to) + old[-1:] if args.to else old for old in map(names, paths)}
        removals: list[tuple[Names, Removal, int]] = []
        work = partial(
            restore.undelete,
            volume,
            places,
            args.at,
            all_deleted=args.all_deleted,
            dry_run=args.dry_run,
            undone=lambda *each: removals.append(each),
        )
        status = _make_files(args, volume.name, work, dry_run=args.dry_run)
    for old, removal, left_out in removals:
        _print_removal(args, _path(volume.name, old), removal, left_out)
    return status


def _list(args: argparse.Namespace, volume: ArchivedVolume, paths: list[Names]) -> int:
    problems = Problems("archive undelete")

    @cache  # both searches can meet the same damage
    def report(names: Names, problem: str) -> None:
        problems(_path(volume.name, names), problem)

    def show(names: Names, version: FileVersion, fate: str = "") -> None:
        path = _path(volume.name, names)
        at = str(CatalogNumber(version.number))
        if args.json:
            fields: dict[str, object] = {"time": json_time(version.time * 10**9), "at": at}
            fields |= {"size": version.size, "has_copy": version.has_copy} | ({"now": fate} if fate else {})
            print(json_line(json_name("file", path) | fields), end="")
        else:
            line = (
                f"{_time(version.time)} {at:<15} {version.size:>14} {'copied' if version.has_copy else 'no-copy':<7} "
            )
            sys.stdout.buffer.write((line + (fate and f"{fate:<15} ")).encode() + quoting()(path) + b"\n")

    for names in paths:
        is_directory = not names
        for listed in restore.listing(volume, names, args.at, report):
            is_directory = True
            show(*listed)
        if not is_directory:
            for version in restore.versions(volume, names, args.at, report):
                show(names, version)
    return problems.status


def _print_removal(args: argparse.Namespace, path: bytes, removal: Removal, left_out: int) -> None:
    """Report the guessed boundary between the removal and earlier deletions."""
    is_spread = removal.start != removal.end
    if args.json:
        if left_out or is_spread:
            times = {"removed_from": json_time(removal.start * 10**9), "removed_until": json_time(removal.end * 10**9)}
            print(json_line(json_name("file", path) | times | {"left_out": left_out}), end="")
        return
    if is_spread:
        period = f"the deletions were noticed from {_time(removal.start)} to {_time(removal.end)}"
        print(f"{shown(path)}: {period}; if the earlier ones were meant, choose a time with --list and --at")
    if left_out:
        print(f"{shown(path)}: left out, because they were deleted earlier: {left_out}; see --list and --all-deleted")


def _time(seconds: int) -> str:
    return datetime.fromtimestamp(seconds).astimezone().isoformat()


def _make_files(args: argparse.Namespace, root: str, work: Callable[[Report], int], *, dry_run: bool = False) -> int:
    """Run a restore or undelete (`work`), report on each file that it creates, and return the exit status."""
    problems = Problems(f"archive {args.action}")

    def report(names: Names, problem: str) -> None:
        advance(1, 0)
        if problem:
            problems(_path(root, names), problem)
        if args.json:
            print(json_line(json_name("file", _path(root, names)) | ({"error": problem} if problem else {})), end="")
        elif dry_run and not problem:
            print(shown(_path(root, names)))

    with shown_progress(lambda: None, wanted=not ((args.json or dry_run) and sys.stdout.isatty())) as advance:
        count = work(report)
    if not args.json:
        done = "that would be restored" if dry_run else "restored"
        print(f"Files and directories {done}: {count}" + ("" if count else " (existing ones are never replaced)"))
    return problems.status


def _path(root: str, names: Names) -> bytes:
    return os.path.join(os.fsencode(root), *names)
