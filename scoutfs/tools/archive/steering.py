"""`scoutfs archive pause`, `resume` and `leave`: commands that stop the archiver's work, for a while or for good."""

import argparse
import os
import sys
from functools import cache

from scoutfs.archive.files import orders
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs import audit, leaving
from scoutfs.archive.jobs.queue_releaser import standing_by
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.errors import ScoutfsError
from scoutfs.host.sizes import count_text, size_text
from scoutfs.tools.archive.mounts import opened
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.progress import shown_progress
from scoutfs.tools.reading.problems import Problems


def pause(args: argparse.Namespace) -> int:
    """Run `scoutfs archive pause` and return the exit status."""
    with opened(args.mount) as volume:
        volume.give_order(orders.PAUSED)
    text = f"Copies, releases and audits of {volume.name} are paused on all hosts.  Recalls go on."
    _print(args, f"{text}\nIf the volume fills up, writers wait for {orders.RESUME}", is_paused=True)
    return 0


def resume(args: argparse.Namespace) -> int:
    """Run `scoutfs archive resume` and return the exit status."""
    with opened(args.mount) as volume:
        volume.end_order(orders.PAUSED)
    _print(args, f"The archive of {volume.name} is running.", is_paused=False)
    return 0


def leave(args: argparse.Namespace) -> int:
    """Run `scoutfs archive leave` and return the exit status."""
    with opened(args.mount, even_if_leaving=True) as volume:
        if args.cancel:
            leaving.cancel(volume)
            _print(args, f"{volume.name} stays with {volume.policy.target}", has_left=False)
        elif volume.stored_policy:
            _depart(args, volume)
        else:  # an earlier run was interrupted after it had detached the archive
            if not args.dry_run:
                leaving.clean_up(volume)
            _print(args, f"{volume.name} has no archive any more.", has_left=True)
    return 0


def _depart(args: argparse.Namespace, volume: ArchivedVolume) -> None:
    problems = Problems("archive leave")
    ancestry = Ancestry(volume)

    def report(ino: int, error: ScoutfsError) -> None:
        path = os.path.join(os.fsencode(volume.name), audit.path_of(volume, ancestry, ino))
        problems(path, str(error))
        if args.json:
            print(json_line(json_name("file", path) | {"error": str(error)}), end="")

    @cache
    def on_thaw(count: int) -> None:
        files = count_text(count, "file")
        print(f"scoutfs: archive leave: waiting for the thaw of {files}, which can take hours", file=sys.stderr)

    if not args.dry_run:
        reconcile(volume)
    target = volume.policy.target
    departure = leaving.LeavingAttempt(volume, report)
    need = departure.need
    fields = {"target": target, "offline_files": need.files, "offline_bytes": need.bytes, "room_bytes": departure.room}
    fields["is_encrypted"] = volume.policy.is_encrypted
    if volume.policy.is_encrypted:
        text = f"afterwards, only the recovery key can read {target}; the next archive init deletes the volume's copy"
        print(f"scoutfs: archive leave: {text} of the key", file=sys.stderr)
    amount = f"{size_text(need.bytes)} in {count_text(need.files, 'file')}"
    if args.dry_run or need.bytes > departure.room:
        text = f"{amount} would be recalled; there is room for {size_text(departure.room)}."
        _print(args, text, has_left=False, **fields)
    departure.check()
    if args.dry_run:
        return
    try:
        with standing_by(volume), shown_progress(lambda: None) as advance:
            departure.run(lambda size: advance(0, size), on_thaw)
    except ScoutfsError, KeyboardInterrupt:
        if volume.is_leaving:
            print(f"scoutfs: archive leave: no file is released, because {orders.NO_RELEASE}", file=sys.stderr)
        raise
    leaving.clean_up(volume)
    text = f"Recalled {amount}.  {volume.name} has no archive any more, and no longer needs {target}"
    _print(args, f"{text}\nNothing was deleted there.", has_left=True, **fields)


def _print(args: argparse.Namespace, text: str, **fields: object) -> None:
    print(json_line(fields) if args.json else f"{text}\n", end="")
