"""`scoutfs tree`: print a directory hierarchy as a tree, reading it directly from the devices."""

import argparse
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from scoutfs.files.filesystem import Filesystem
from scoutfs.files.namespace.directory import Listed, d_type
from scoutfs.files.walk import entries, join
from scoutfs.format.dirent import DirentType
from scoutfs.host.amounts import parse_count
from scoutfs.host.quoting import literal, quoting
from scoutfs.host.sorter import sorted_values
from scoutfs.tools.json_output import entry_type, json_line, json_path
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, open_location
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
Show the contents of directories as a tree, sorted by the bytes of the names, with the number of directories and files.
"""
_EXAMPLES = """\
  scoutfs tree /dev/scoutfs
  scoutfs tree -d -L 2 -m meta.img data.img /archive"""


class _Level(NamedTuple):
    """A directory that is being printed.  `rest` yields its remaining entries, whose lines start with `indent`."""

    ino: int
    path: bytes
    rest: Iterator[tuple[Listed, bool]]
    indent: bytes


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    parser = Parser("scoutfs tree", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-a", "--all", action="store_true", help="include names that start with a dot")
    parser.add_argument("-d", "--directories", action="store_true", help="show only directories")
    parser.add_argument(
        "-L", "--level", type=partial(parse_count, least=1), metavar="N", help="descend at most N levels"
    )
    parser.add_argument("-N", "--literal", action="store_true", help="print names without quoting")
    parser.add_argument("--inodes", action="store_true", help="print inode numbers")
    parser.add_argument("--noreport", action="store_true", help="omit the counts at the end")
    add_json(parser)
    add_device(parser, paths="*")
    args = parser.parse(argv)
    problems = Problems("tree")
    files, paths = open_location(args, problems.damaged)
    with files:
        printer = _Printer(files, args, problems)
        for path, inode in problems.each(paths, files.resolve):
            printer.show(path, inode.ino)
        if not args.noreport and not args.json:
            printer.report()
    return problems.status


class _Printer:
    def __init__(self, files: Filesystem, args: argparse.Namespace, problems: Problems) -> None:
        self._files = files
        self._args = args
        self._problems = problems
        self._quote = literal if args.literal else quoting()
        self._out = sys.stdout.buffer
        self._directories = 0
        self._others = 0

    def show(self, path: bytes, ino: int) -> None:
        self._line(b"", path, path, ino, DirentType.DIR, 0)
        stack = [self._enter(ino, path, b"")]
        while stack:
            level = stack[-1]
            found = next(level.rest, None)
            if found is None:
                stack.pop()
                continue
            listed, is_last = found
            path = join(level.path, listed.name)
            branch = "└── " if is_last else "├── "
            self._line(level.indent + branch.encode(), listed.name, path, listed.ino, listed.type, len(stack))
            if listed.type != DirentType.DIR:
                self._others += 1
                continue
            self._directories += 1
            if any(listed.ino == above.ino for above in stack):
                self._problems(path, "the directory contains itself")
            elif self._args.level is None or len(stack) < self._args.level:
                stack.append(self._enter(listed.ino, path, level.indent + ("    " if is_last else "│   ").encode()))

    def report(self) -> None:
        """Print the number of directories and files."""
        text = f"\n{self._directories} director{'y' if self._directories == 1 else 'ies'}"
        if not self._args.directories:
            text += f", {self._others} file{'' if self._others == 1 else 's'}"
        self._out.write(f"{text}\n".encode())

    def _enter(self, ino: int, path: bytes, indent: bytes) -> _Level:
        wanted = (
            (listed.name + b"\0", listed)
            for listed in entries(self._files, ino, path, self._problems)
            if (self._args.all or not listed.name.startswith(b"."))
            and (listed.type == DirentType.DIR or not self._args.directories)
        )
        return _Level(ino, path, _with_last(sorted_values(wanted)), indent)

    def _line(self, branch: bytes, name: bytes, path: bytes, ino: int, type: int, depth: int) -> None:
        if self._args.json:
            found = json_path(path) | {"ino": ino, "type": entry_type(d_type(type)), "depth": depth}
            self._out.write(json_line(found).encode())
            return
        number = f"[{ino:>7}]  ".encode() if self._args.inodes else b""
        self._out.write(branch + number + self._quote(name) + b"\n")


def _with_last(listed: Iterator[Listed]) -> Iterator[tuple[Listed, bool]]:
    """Yield (entry, is_last) for each directory entry."""
    previous = next(listed, None)
    for entry in listed:
        assert previous is not None
        yield previous, False
        previous = entry
    if previous is not None:
        yield previous, True
