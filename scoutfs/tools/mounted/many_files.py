"""Support for commands that process many files on a mount: common options and per-file reporting.

An entry in a list has the fields VERSION, ARCHIVE and FILE, or the subset that the command needs.
"""

import argparse
import errno
import os
import re
import stat
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.files.items import NUMBER_MAX
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.path_lists import listed_rows
from scoutfs.tools.progress import Advance, shown_progress
from scoutfs.tools.reading.arguments import Parser, add_json
from scoutfs.tools.reading.problems import Problems

STATUS = "0 on success, 1 if any file fails, 64 for a usage error, 130 if interrupted"

_VERSION = re.compile(r"(0|[1-9][0-9]{0,19})(?:@([1-9][0-9]{0,19}))?")


class ListedFile(NamedTuple):
    """A file to process.  `version` and `ino` are the expected data version and inode number; None accepts any."""

    file: str
    archive: str = ""
    version: int | None = None
    ino: int | None = None


Action = Callable[[ListedFile, MountedPath, Advance], dict[str, Any]]
"""A function that processes one regular file, reports its progress in bytes, and returns the fields for `--json`.

It raises ScoutfsError on failure.
"""


def add_list(parser: argparse.ArgumentParser) -> None:
    """Add the options `--files-from`, `-0` and `--json`."""
    parser.add_argument("--files-from", metavar="LIST", help="read the files from LIST, - for standard input")
    parser.add_argument("-0", "--null", action="store_true", help="each field of a list ends with a zero byte")
    add_json(parser)


def add_any_version(parser: Parser) -> None:
    """Add the option `--any-version`."""
    text = "trust that the archive has the current contents; LIST then has no VERSION"
    parser.add_argument("--any-version", action="store_true", help=text)


def is_single(parser: Parser, args: argparse.Namespace, operands: Sequence[str]) -> bool:
    """Return True if the command line has the single-file form of the kernel module's tool: -V and `operands`.

    Exits with a usage error if it mixes that form with the options for many files.
    """
    if args.data_version is None:
        if not args.any_version and args.files_from is None:
            parser.error("give the version of the archived contents with -V, or a list of versions with --files-from")
        if args.offset or args.length is not None:
            parser.error("-o and -l need -V: without it, whole files are processed")
        return False
    if args.any_version or args.files_from is not None or args.null or args.json or getattr(args, "archive_dir", None):
        parser.error("-V applies to one file, and can be combined only with -o and -l")
    if len(args.operands) != len(operands):
        parser.error(f"-V needs exactly {' and '.join(operands)}: each file has its own version, see --files-from")
    return True


def for_each_file(
    parser: Parser, args: argparse.Namespace, names: Sequence[str], action: Action, *, prints: bool = False
) -> int:
    """Run `action` on each operand, or on each list entry as it is read, and return the exit status.

    names: the fields of a list entry
    prints: True if the action writes to standard output

    A failure is reported in one line and does not stop the other files.  Raises ScoutfsError if the list cannot be read
    to the end.
    """
    if bool(args.operands) == (args.files_from is not None):
        parser.error("give the files either as operands or with --files-from")
    problems = Problems(parser.prog.removeprefix("scoutfs "))
    count = len(args.operands)
    # `release` and `stage` take the list's word for what is archived, unless they have the archive to look at.
    discards_data = "archive_dir" in args and not args.archive_dir
    listed = listed_rows(args.files_from, len(names), null=args.null, discards_data=discards_data)
    rows = ([file] for file in args.operands) if count else listed
    prints_to_terminal = (prints or args.json) and sys.stdout.isatty()
    with shown_progress(lambda: count or None, wanted=not prints_to_terminal) as advance:
        for row in rows:
            try:
                result = _process(_entry(row, names), action, advance)
            except ScoutfsError as error:
                result = {"error": str(error).removeprefix(f"{row[-1]}: ")}
                problems(os.fsencode(row[-1]), result["error"])
            if args.json:
                print(json_line(json_name("file", row[-1]) | result), end="")
            sys.stdout.flush()
            advance(1, 0)
    return problems.status


def _process(entry: ListedFile, action: Action, advance: Advance) -> dict[str, Any]:
    with MountedPath(entry.file) as mount:
        if not stat.S_ISREG(mount.status.st_mode):
            raise ScoutfsError("not a regular file", errno.EINVAL)
        # For a symbolic link, the archive holds the link itself and not the contents of its target.
        if os.path.islink(entry.file):
            raise ScoutfsError("a symbolic link: name its target", errno.ELOOP)
        # The version alone is not enough: a new file with the same name often has the same version.
        if entry.ino not in (None, mount.status.st_ino):
            raise ScoutfsError(f"it was replaced: its inode is {mount.status.st_ino}, not {entry.ino}", errno.ESTALE)
        return action(entry, mount, advance)


def _entry(row: Sequence[str], names: Sequence[str]) -> ListedFile:
    """Parse one row of a list, whose fields are called `names`.  Raises ScoutfsError."""
    if len(row) != len(names) or any("\0" in field for field in row):
        raise ScoutfsError(f"a line of the list must be {'<tab>'.join(names)}; -0 allows any name", errno.EINVAL)
    fields = dict(zip(names, row))
    entry = ListedFile(fields["FILE"], fields.get("ARCHIVE", ""))
    if "VERSION" not in fields:
        return entry
    found = _VERSION.fullmatch(fields["VERSION"])
    if not found or int(found[1]) > NUMBER_MAX:
        raise ScoutfsError(f"{fields['VERSION']!r} is not a version; see scoutfs data-versions FILE", errno.EINVAL)
    return entry._replace(version=int(found[1]), ino=int(found[2]) if found[2] else None)
