"""`scoutfs quota`: limits for users, groups and projects, and their use."""

from __future__ import annotations

import argparse
import grp
import pwd
import sys
from collections.abc import Sequence
from contextlib import suppress

from scoutfs.api import MountedVolume, QuotaOp
from scoutfs.archive import quotas
from scoutfs.archive.policy import SIZE, parse_amount
from scoutfs.archive.status import START, read_status
from scoutfs.errors import UsageError
from scoutfs.tools.archive.mounts import Actions, as_root, mount_point, opened
from scoutfs.tools.json_output import json_line
from scoutfs.tools.quorum.report import Table, plain_lines
from scoutfs.tools.reading.arguments import add_json
from scoutfs.tools.sizes import size_text

_DESCRIPTION = """\
Limit the space and the inodes of users, groups and projects.  The scoutfs-archive service tracks usage, with or
without an archive, so a limit takes effect up to 20 seconds late.  Offline data is included.
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status.  Raises ScoutfsError."""
    actions = Actions("scoutfs quota", _DESCRIPTION)
    parser = actions.add("set", "set limits; 0 removes one", "/mnt --user ann 1T --inodes 1000000", _set)
    owner = parser.add_mutually_exclusive_group(required=True)
    for kind in quotas.KINDS:
        owner.add_argument(f"-{kind[0]}", f"--{kind}", metavar="ID", help=f"limit this {kind}")
    parser.add_argument("size", metavar="SIZE", nargs="?", help="limit in bytes, with K, M, G, T or P")
    parser.add_argument("-i", "--inodes", metavar="N", help="limit for the number of files and directories")
    add_json(actions.add("report", "print usage and limits", "/mnt", _report))
    return actions.run(argv)


def _set(args: argparse.Namespace) -> int:
    given = {QuotaOp.DATA: args.size, QuotaOp.INODE: args.inodes}
    if not (limits := {op: parse_amount(text, SIZE) for op, text in given.items() if text is not None}):
        raise UsageError("give a SIZE, --inodes, or both")
    kind = next(kind for kind in quotas.KINDS if getattr(args, kind) is not None)
    id = _id_of(kind, getattr(args, kind))
    with opened(args.mount, needs_archive=False) as volume:
        for op, limit in limits.items():
            quotas.set_limit(volume, quotas.KINDS[kind], id, op, limit)
        volume.sync()
    if (found := read_status(volume.name)) and not found.worker:
        print(f"Limits need the service on at least one host.  Unless it is running, {START}")
    return 0


def _report(args: argparse.Namespace) -> int:
    as_root()
    with MountedVolume(root := mount_point(args.mount)) as volume:
        found = quotas.report(volume)
    if args.json:
        print("".join(json_line(usage._asdict()) for usage in found), end="")
    elif found:
        heads = "kind", "id", ">used", ">limit", ">inodes", ">limit", ""
        print(*plain_lines(Table("", heads, tuple(map(_row, found)))), sep="\n")
    else:
        print("Usage is not tracked until a limit is set: see scoutfs quota set --help")
    if found and (status := read_status(root)) and (not status.worker or status.count_age is None):
        text = "the first scan has not finished" if status.worker else f"no host is tracking usage: {START}"
        print(f"scoutfs: quota: the numbers are out of date, because {text}", file=sys.stderr)
        return 1
    return 0


def _row(usage: quotas.QuotaUsage) -> tuple[str, ...]:
    name = str(usage.id)
    with suppress(KeyError):
        name = (
            name if usage.kind == "project" else (pwd.getpwuid if usage.kind == "user" else grp.getgrgid)(usage.id)[0]
        )
    is_over = 0 < usage.bytes_limit <= usage.bytes or 0 < usage.inodes_limit <= usage.inodes
    space = size_text(usage.bytes), size_text(usage.bytes_limit) if usage.bytes_limit else "-"
    return usage.kind, name, *space, str(usage.inodes), str(usage.inodes_limit or "-"), "reached" * is_over


def _id_of(kind: str, text: str) -> int:
    if (
        text.isdecimal()
        and len(text) <= 20
        and int(text) in (range(1, 1 << 64) if kind == "project" else range(1 << 32))
    ):
        return int(text)
    with suppress(KeyError):
        if kind != "project":
            return pwd.getpwnam(text).pw_uid if kind == "user" else grp.getgrnam(text).gr_gid
    raise UsageError(f"there is no {kind} '{text}': give its number")
