"""`scoutfs find`: search for files with find(1) expressions, reading directly from the devices."""

import argparse
import sys
import time
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.walk import Visited, walk
from scoutfs.host.quoting import literal, quoting
from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading import describe
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, open_location
from scoutfs.tools.reading.expression import BadExpression, Expression, parse_expression
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
Print the paths below PATH for which the expression is true, directories before their contents.  Symbolic links are not
followed.
"""
_EXAMPLES = """\
  scoutfs find /dev/scoutfs / -name '*.tmp' -mtime +30
  scoutfs find -m meta.img data.img /archive -type f -offline -print0
  scoutfs find --json image / -xattr 'scoutfs.srch.*' | jq -r .ino

tests, as in find(1); N is N, +N (more) or -N (less):
  -name -iname -path -ipath GLOB     -type f,d,l,p,s,b,c      -size N[cwbkMGT]     -empty
  -mtime -atime -ctime N (days)      -mmin -amin -cmin N      -newer PATH (on the volume)
  -newermt TIME                      -ino N  -links N         -perm MODE, -MODE, /MODE
  -uid -gid N  -user -group NAME     -maxdepth -mindepth N    -prune  -true  -false
  -xattr GLOB    has an attribute whose name matches, including hidden ones
  -offline       has offline contents
  -project N     belongs to the project N
operators: ( )  ! -not  -a -and  -o -or
actions: -print (the default); -print0, which ends all paths with zero bytes"""
_OPTIONS = ("--json", "--help", "-h", "-N", "--literal")
_WITH_VALUE = ("-m", "--metadev", "-p", "--path")
_BATCH = 1000


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    parser = Parser(
        "scoutfs find",
        description=_DESCRIPTION,
        examples=_EXAMPLES,
        usage="scoutfs find [--json] [-N] [-m DEVICE] [-p] DEVICE [PATH ...] [EXPRESSION]",
    )
    parser.add_argument("-N", "--literal", action="store_true", help="do not quote paths on a terminal")
    add_json(parser)
    add_device(parser, paths="*")
    given, expression = _split(list(sys.argv[1:] if argv is None else argv))
    args = parser.parse(given)
    problems = Problems("find")
    files, paths = open_location(args, problems.damaged)
    with files:
        try:
            wanted = parse_expression(expression, files, time.time_ns())
        except BadExpression as error:
            parser.error(str(error))
        printer = _Printer(files, wanted, problems, args)
        for path, start in problems.each(paths, lambda path: files.resolve(path, follow=False)):
            _find(files, start, path, wanted, printer, problems)
    return problems.status


def _split(words: list[str]) -> tuple[list[str], list[str]]:
    """Split the command line into (options and operands, find expression).  `--json` may appear in either part."""
    given: list[str] = []
    at = 0
    while at < len(words):
        word = words[at]
        if word in _WITH_VALUE:
            given += words[at : at + 2]
            at += 2
        elif word in _OPTIONS or word.startswith("--") or not (word.startswith("-") or word in ("(", "!")):
            given.append(word)
            at += 1
        else:
            break
    expression = [word for word in words[at:] if word != "--json"]
    return given + ["--json"] * (len(words) - at - len(expression)), expression


def _find(
    files: Filesystem, start: Inode, path: bytes, wanted: Expression, printer: _Printer, problems: Problems
) -> None:
    try:
        for visited in walk(files, start, path, problems, descend=wanted.descend):
            try:
                found = wanted.wants(visited)
            except ScoutfsError as error:
                problems(visited.path, error)
                continue
            if found:
                printer.add(visited)
    finally:
        printer.flush()


class _Printer:
    def __init__(self, files: Filesystem, wanted: Expression, problems: Problems, args: argparse.Namespace) -> None:
        self._files = files
        self._problems = problems
        self._as_json = args.json
        self._end = b"\0" if wanted.ends_with_zero else b"\n"
        self._quote = literal if args.literal or wanted.ends_with_zero else quoting()
        self._pending: list[bytes] = []

    def add(self, visited: Visited) -> None:
        """Add a file to the buffered output."""
        if self._as_json:
            line = json_line(describe.json_object(self._files, visited.path, visited.inode, self._problems)).encode()
        else:
            line = self._quote(visited.path) + self._end
        self._pending.append(line)
        if len(self._pending) >= _BATCH:
            self.flush()

    def flush(self) -> None:
        """Write the buffered output."""
        sys.stdout.buffer.write(b"".join(self._pending))
        self._pending.clear()
