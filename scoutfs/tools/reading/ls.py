"""`scoutfs ls`: list directories directly from the devices, with the options and output format of ls(1)."""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import batched

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import FileError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.directory import Listed
from scoutfs.files.walk import entries, join, with_inodes
from scoutfs.format.dirent import DirentType
from scoutfs.host.quoting import Quote, escaped, literal, quoting
from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading import describe
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, open_location
from scoutfs.tools.reading.listing import Row, format_rows, sorted_rows
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
List directories, or files with their attributes.  The options are those of ls(1).  Names are sorted by their bytes and
printed one per line; on a terminal they are quoted as by ls, otherwise they are printed unchanged.
"""
_EXAMPLES = """\
  scoutfs ls -la /dev/scoutfs
  scoutfs ls -R -m meta.img data.img /archive
  scoutfs ls --json image / | jq -r .path"""
_STYLES = ("full-iso", "long-iso", "iso", "locale")
_GROUP = 5000
"""Number of lines that are buffered and whose columns are aligned with each other."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    args = _parse(argv)
    problems = Problems("ls")
    files, paths = open_location(args, problems.damaged)
    with files:
        lister = _Lister(files, args, problems)
        follow = not args.directory and not args.long
        operands = list(problems.each(paths, lambda path: _operand(files, path, follow=follow)))
        lister.show(operands, len(paths) > 1)
    return problems.status


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = Parser("scoutfs ls", description=_DESCRIPTION, examples=_EXAMPLES, add_help=False)
    flags = [
        ("-a", "--all", "include names that start with a dot, and . and .."),
        ("-A", "--almost-all", "include names that start with a dot, except . and .."),
        ("-b", "--escape", "print unusual bytes of names as C escapes"),
        ("-d", "--directory", "list directories themselves, not their contents"),
        (
            "-F",
            "--classify",
            "append / to directories, @ to symbolic links, | to fifos, = to sockets, * to executables",
        ),
        ("-h", "--human-readable", "print sizes with units, powers of 1024"),
        ("-i", "--inode", "print inode numbers"),
        ("-l", "--long", "print type, mode, links, owners, size and time"),
        ("-n", "--numeric-uid-gid", "like -l, but with numeric user and group IDs"),
        ("-N", "--literal", "print names without quoting"),
        ("-r", "--reverse", "reverse the order"),
        ("-R", "--recursive", "list subdirectories recursively"),
        ("-s", "--size", "print the allocated size in KiB, including offline blocks"),
    ]
    for letter, name, text in flags:
        parser.add_argument(letter, name, action="store_true", help=text)
    parser.add_argument("-1", dest="one", action="store_true", help="one name per line (always the case)")
    parser.add_argument("-S", dest="order", action="store_const", const="size", help="sort by size, largest first")
    parser.add_argument("-t", dest="order", action="store_const", const="time", help="sort by mtime, newest first")
    parser.add_argument("-U", dest="order", action="store_const", const="none", help="do not sort")
    parser.add_argument(
        "--time-style", metavar="STYLE", type=_time_style, default="locale", help=f"{', '.join(_STYLES)} or +FORMAT"
    )
    parser.add_argument("--full-time", action="store_true", help="-l --time-style=full-iso")
    parser.add_argument("--zero", action="store_true", help="end lines with a zero byte, and do not quote names")
    add_json(parser)
    parser.add_argument("--help", action="help", help="print this help")
    add_device(parser, paths="*")
    args = parser.parse(argv)
    if args.full_time:
        args.time_style = "full-iso"
    args.long = args.long or args.numeric_uid_gid or args.full_time
    return args


def _time_style(text: str) -> str:
    if text not in _STYLES and not text.startswith("+"):
        raise argparse.ArgumentTypeError(f"'{text}' is not one of {', '.join(_STYLES)}, +FORMAT")
    return text


def _operand(files: Filesystem, path: bytes, *, follow: bool) -> Inode:
    """Return the inode at `path`.  With `follow`, a symbolic link is resolved unless it is dangling."""
    try:
        return files.resolve(path, follow=follow)
    except FileError:
        return files.resolve(path, follow=False)


class _Lister:
    def __init__(self, files: Filesystem, args: argparse.Namespace, problems: Problems) -> None:
        self._files = files
        self._args = args
        self._problems = problems
        self._out = sys.stdout.buffer
        self._end = b"\0" if args.zero else b"\n"
        if args.zero or args.literal:
            self._quote: Quote = literal
        else:
            self._quote = escaped if args.escape else quoting()
        self._needs_inodes = bool(
            args.long or args.order in ("size", "time") or args.json or args.size or args.classify
        )
        self._written = False

    def show(self, operands: list[tuple[bytes, Inode]], several: bool) -> None:
        """List the operands: files first, then directories."""
        files = [Row(path, path, inode.ino, inode) for path, inode in operands if self._is_single_row(inode)]
        self._rows(sorted_rows(files, self._args.order, reverse=self._args.reverse))
        for path, inode in operands:
            if not self._is_single_row(inode):
                self._directories(path, inode, several or self._args.recursive)

    def _is_single_row(self, inode: Inode) -> bool:
        return self._args.directory or not inode.is_directory

    def _directories(self, path: bytes, inode: Inode, titled: bool) -> None:
        """List a directory and, with -R, all directories below it."""
        stack: list[Iterator[Row]] = [iter([Row(path, path, inode.ino, inode)])]  # unlisted directories at each level
        above: list[int] = []  # inode numbers of the ancestors, to detect loops
        while stack:
            row = next(stack[-1], None)
            if row is None:
                stack.pop()
                if above:
                    above.pop()
                continue
            if row.ino in above:
                self._problems(row.path, "the directory contains itself")
                continue
            self._title(row.path, titled)
            self._rows(self._sorted(row.path, row.ino))
            if self._args.recursive:
                above.append(row.ino)
                stack.append(self._subdirectories(row.path, row.ino))

    def _title(self, path: bytes, titled: bool) -> None:
        if titled and not self._args.json:
            self._out.write((self._end if self._written else b"") + self._quote(path) + b":" + self._end)
            self._written = True

    def _sorted(self, path: bytes, ino: int) -> Iterator[Row]:
        return sorted_rows(self._listed(path, ino), self._args.order, reverse=self._args.reverse)

    def _subdirectories(self, path: bytes, ino: int) -> Iterator[Row]:
        """Read a directory again, and yield its subdirectories in the order of the listing."""
        listed = (row for row in self._listed(path, ino, types=(DirentType.DIR,)) if row.name not in (b".", b".."))
        return sorted_rows(listed, self._args.order, reverse=self._args.reverse)

    def _listed(self, path: bytes, ino: int, types: Sequence[int] = ()) -> Iterator[Row]:
        if self._args.all and not types:
            yield from self._dots(path, ino)
        hidden = self._args.all or self._args.almost_all
        wanted = (
            listed
            for listed in entries(self._files, ino, path, self._problems)
            if (hidden or not listed.name.startswith(b".")) and (not types or listed.type in types)
        )
        for batch in batched(wanted, _GROUP, strict=False):
            yield from self._with_inodes(path, ino, batch)

    def _with_inodes(self, path: bytes, ino: int, batch: Sequence[Listed]) -> Iterator[Row]:
        if not self._needs_inodes:
            for listed in batch:
                yield Row(listed.name, join(path, listed.name), listed.ino, None)
            return
        for listed, inode in with_inodes(self._files, ino, path, batch, self._problems):
            yield Row(listed.name, join(path, listed.name), listed.ino, inode)

    def _dots(self, path: bytes, ino: int) -> Iterator[Row]:
        try:
            for name, number in ((b".", ino), (b"..", self._files.parent(ino))):
                yield Row(name, join(path, name), number, self._files.inode(number) if self._needs_inodes else None)
        except ScoutfsError as error:
            self._problems(path, error)

    def _rows(self, rows: Iterator[Row]) -> None:
        now = time.time_ns()
        for group in batched(rows, _GROUP, strict=False):
            self._written = True
            if self._args.json:
                self._out.write("".join(self._json(row) for row in group).encode())
                continue
            lines = format_rows(group, self._args, self._quote, self._target, now)
            self._out.write(b"".join(line + self._end for line in lines))

    def _json(self, row: Row) -> str:
        assert row.inode is not None
        return json_line(describe.json_object(self._files, row.path, row.inode, self._problems))

    def _target(self, row: Row) -> bytes:
        try:
            return self._files.readlink(row.ino)
        except ScoutfsError as error:
            self._problems(row.path, error)
            return b"?"
