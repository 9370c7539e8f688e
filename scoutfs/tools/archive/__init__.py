"""`scoutfs archive`: set up, inspect and run the archiver, or apply it to particular files."""

import argparse
import logging
import os
from collections.abc import Sequence
from functools import partial

from scoutfs.archive import administration, service
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import no_archive
from scoutfs.archive.jobs import collector, holdings
from scoutfs.archive.jobs.status import START, hold_text, read_status
from scoutfs.archive.restore import conflicts
from scoutfs.errors import UsageError
from scoutfs.host.amounts import parse_number
from scoutfs.host.sizes import count_text
from scoutfs.tools.archive import du, files, keys, restoring, steering
from scoutfs.tools.archive.mounts import Actions, as_root, mount_point, opened
from scoutfs.tools.host_names import check_url
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.many_files import add_list
from scoutfs.tools.parser import Omitted
from scoutfs.tools.reading.arguments import add_json
from scoutfs.tools.reading.problems import Problems
from scoutfs.tools.status.archive import archive_rows

_DESCRIPTION = """\
Keep more files on a volume than its disk holds.  Files are copied to S3 or to a directory once they are idle,
released when space runs low, and recalled when a program reads them.  See scoutfs-archive(8).
"""
_SETTINGS = """\
settings, with their defaults:
  copy-after=10m        copy a file when it has not changed for this long
  release-above=80%     start releasing files when this much of the data device is used
  release-to=70%        stop releasing at this level
  release-min-size=64K  leave smaller files online
  keep-deleted=30d      keep the copies of deleted and overwritten files for this long
  scrub=2%              read this much of the archived data in each audit
  bandwidth=unlimited   bytes per second for copies and audits, such as 20M or '20M, 08:00-18:00 2M, Europe/Berlin'
  endpoint-url=URL      server of an S3 target, if it is not AWS
  target=TARGET         new location of the archive, after you have moved it
"""
_FOR_FILES = (
    ("ls", "print the state of files: new, copied, offline, lost, failed, conflict, skipped or empty"),
    ("copy", "copy files to the target now"),
    ("release", "free the blocks of files, copying them first if necessary"),
    ("recall", "bring files back online"),
    ("verify", "read the copies of files, and compare them with the online data"),
    ("resolve", "end conflicts between files and their copies, by taking one side"),
    ("pin", "recall files and trees, and keep them online"),
    ("skip", "recall files and trees, and keep them out of the archive"),
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    actions = Actions("scoutfs archive", _DESCRIPTION)
    parser = actions.add("init", "test a target and start archiving to it", "/mnt s3://bucket/prefix", _init, _SETTINGS)
    _add_target(parser)
    parser.add_argument("settings", metavar="NAME=VALUE", nargs="*", default=[], type=_setting, help="a setting")
    parser.add_argument("-f", "--force", action="store_true", help="replace an archive that no offline file needs")
    parser.add_argument("--encrypt", action="store_true", help="encrypt all that is stored in the target")
    parser.add_argument("--recovery-key", metavar="FILE", help="new file outside the volume, which --encrypt needs")
    add_json(parser)
    parser = actions.add("set", "change and print the settings", "/mnt copy-after=1h", _set, _SETTINGS)
    parser.add_argument("settings", metavar="NAME=VALUE", nargs="*", default=[], type=_setting, help="a setting")
    parser.add_argument("-f", "--force", action="store_true", help="accept an incomplete mirror as the new target")
    add_json(parser)
    add_json(actions.add("status", "show the oldest data without a copy, waiters and problems", "/mnt", _status))
    text = "show the bytes below each directory that are only online, copied and offline"
    parser = actions.add("du", text, "-d 1 /mnt", du.run, has_mount=False)
    parser.add_argument(
        "operands", metavar="PATH", nargs="*", help="a directory on a mount; by default the current one"
    )
    text = "print only the directories that are at most so many levels down"
    parser.add_argument("-d", "--max-depth", metavar="NUMBER", type=parse_number, help=text)
    add_json(parser)
    add_json(actions.add("pause", "stop copies, releases and audits on all hosts", "/mnt", steering.pause))
    add_json(actions.add("resume", "end a pause", "/mnt", steering.resume))
    for name, text in _FOR_FILES:
        more = "Directories are processed recursively."
        example = "--take copy /mnt/films" if name == "resolve" else "/mnt/films"
        parser = actions.add(name, text, example, files.run, more, has_mount=False)
        _add_paths(parser)
        if name == "resolve":
            text = "copy: discard the data on the volume; volume: archive it as the new version"
            parser.add_argument("--take", choices=conflicts.SIDES, required=True, help=text)
        if name in ("pin", "skip"):
            parser.add_argument("--remove", action="store_true", help="remove the rule instead")
    example = "--at '2026-05-01 12:00' --to /mnt/old /mnt/films"
    parser = actions.add("undelete", "restore deleted files and trees", example, restoring.undelete, has_mount=False)
    _add_paths(parser)
    restoring.add_moment(parser)
    parser.add_argument("--to", metavar="DIR", help="put them into this directory of the volume")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--list", action="store_true", help="only list a file's versions, or what a directory held")
    either.add_argument("-n", "--dry-run", action="store_true", help="only show what would be restored")
    parser.add_argument("--all-deleted", action="store_true", help="also restore what was deleted from a tree earlier")
    example = "/mnt s3://bucket/prefix"
    parser = actions.add("restore", "fill a new volume with offline files", example, restoring.restore_volume)
    _add_target(parser)
    restoring.add_moment(parser)
    parser.add_argument("--merge", action="store_true", help="add what is missing to a volume that has files")
    parser.add_argument("--recovery-key", metavar="FILE", help="the key of an encrypted archive")
    add_json(parser)
    text = "try a recovery key, and put it back if the volume has lost it"
    parser = actions.add("key", text, "/mnt archive.key", keys.try_key)
    parser.add_argument("file", metavar="FILE", help="the recovery key")
    add_json(parser)
    text = "turn an encrypted pack into a tar file, without a mount"
    example = "--recovery-key archive.key -o pack.tar /archive/packs/NAME.tar"
    parser = actions.add("decrypt", text, example, keys.decrypt, has_mount=False)
    parser.add_argument("object", metavar="SOURCE", type=_place, help="path or s3:// URL of a pack or a catalog object")
    _add_endpoint(parser)
    parser.add_argument("--recovery-key", metavar="FILE", required=True, help="the key of the archive")
    parser.add_argument("-o", "--output", metavar="FILE", help="write to this new file instead of standard output")
    add_json(parser)
    parser = actions.add("adopt", "make a restored volume the only writer of its archive", "/mnt", _adopt)
    parser.add_argument("-f", "--force", action="store_true", help="even if the archive has files that it lacks")
    parser = actions.add("collect", "audit the archive and delete expired copies now", "--dry-run /mnt", _collect)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("-n", "--dry-run", action="store_true", help="only show what would be deleted")
    either.add_argument("--end-hold", action="store_true", help="treat the files that the volume lacks as deleted")
    add_json(parser)
    parser = actions.add("leave", "recall all files, and detach the archive", "--dry-run /mnt", steering.leave)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("-n", "--dry-run", action="store_true", help="only check that all files fit")
    either.add_argument("--cancel", action="store_true", help="keep the archive after an unfinished run")
    add_json(parser)
    parser = actions.add("serve", "run the archive service in the foreground", "", _serve, has_mount=False)
    parser.add_mount("mounts", "DIR", "serve only the given mounts", omitted=Omitted.ALL, is_repeated=True)
    return actions.run(argv)


def _add_target(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", metavar="TARGET", type=_place, help="s3://BUCKET/PREFIX, or a directory")
    _add_endpoint(parser)


def _place(text: str) -> str:
    return text if "://" in text else os.path.abspath(text)


def _add_endpoint(parser: argparse.ArgumentParser) -> None:
    default = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
    parser.add_argument(
        "--endpoint-url", metavar="URL", type=check_url, default=default, help="S3 server, if it is not AWS"
    )


def _setting(text: str) -> str:
    check_url(text.partition("=")[2].strip())
    return text


def _add_paths(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("operands", metavar="PATH", nargs="*", default=[], help="a file or directory on a mount")
    add_list(parser)


def _init(args: argparse.Namespace) -> int:
    if args.encrypt != bool(args.recovery_key):
        raise UsageError("give both --encrypt and --recovery-key FILE, a new file outside the volume for the key")
    with opened(args.mount, needs_archive=False) as volume:
        settings = [f"endpoint-url={args.endpoint_url}", *args.settings]
        save_key = None
        if args.encrypt:
            keys.check_place(volume, args.target, args.recovery_key)
            save_key = partial(keys.save_key, args.recovery_key)
        administration.init(volume, args.target, settings, force=args.force, save_key=save_key)
        holdings.measure(volume)
        volume.sync()
        policy = volume.policy
    if args.json:
        fields = {"archive": policy.archive, "target": policy.target, "recovery_key": args.recovery_key}
        print(json_line(fields), end="")
        return 0
    print(f"{volume.name} is archived to {policy.target}.  On each host, {START}")
    if args.encrypt:
        print(f"If the volume is lost, only {args.recovery_key} can decrypt the archive.  Keep a copy away from here,")
        print(f"and try that copy with scoutfs archive key {volume.name} FILE")
    return 0


def _set(args: argparse.Namespace) -> int:
    with opened(args.mount) as volume:
        if args.settings:
            administration.change(volume, args.settings, force=args.force)
        found = volume.policy.settings()
    print(json_line(found) if args.json else "".join(f"{name}={value}\n" for name, value in found.items()), end="")
    return 0


def _status(args: argparse.Namespace) -> int:
    as_root()
    found = read_status(mount_point(args.mount))
    if found is None or found.policy is None:
        raise no_archive(args.mount)
    problems = [f"  {text}" for text in found.problems()]
    if args.json:
        print(json_line(found.fields()), end="")
    else:
        lines = [f"{label:<10} {text}" for label, text in archive_rows(found)]
        print(*lines, *(["", "Problems:", *problems] if problems else []), sep="\n")
    return int(bool(problems))


def _adopt(args: argparse.Namespace) -> int:
    with opened(args.mount) as volume:
        administration.adopt(volume, force=args.force)
        print(f"{volume.name} now owns {volume.policy.target}")
        _print_hold(volume.policy)
    return 0


def _print_hold(policy: Policy) -> None:
    if policy.hold:
        print(hold_text(policy).replace("nothing", "Nothing", 1))


def _collect(args: argparse.Namespace) -> int:
    with opened(args.mount) as volume:
        if args.end_hold:
            administration.end_hold(volume)
        if not args.dry_run:
            volume.abort_abandoned_uploads()
        collected = collector.collect(volume, dry_run=args.dry_run)
        policy = volume.policy
    if args.json:
        print(json_line(collected._asdict() | {"hold": policy.hold or None}), end="")
    else:
        print(collector.summary(collected, dry_run=args.dry_run))
        _print_hold(policy)
    problems = Problems("archive collect")
    for text in collected.problems:
        problems(os.fsencode(args.mount), text)
    if collected.conflicts:
        text = f"data and copy disagree for {count_text(collected.conflicts, 'file')}: see scoutfs archive status DIR"
        problems(os.fsencode(args.mount), text)
    return problems.status


def _serve(args: argparse.Namespace) -> int:
    as_root()
    log = logging.getLogger("scoutfs.archive")
    log.addHandler(logging.StreamHandler())
    log.setLevel(logging.INFO)
    directories = [os.path.realpath(path) for path in args.mounts or ()]
    os.chdir("/")
    service.serve(directories)
