"""`scoutfs cat`: print the contents of files, reading them directly from the devices."""

import sys
from collections.abc import Iterator, Sequence
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import READ_SIZE, Filesystem
from scoutfs.tools.json_output import json_bytes, json_line, json_path
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, open_location
from scoutfs.tools.reading.describe import type_name
from scoutfs.tools.reading.problems import MAY_BE_OLDER, Problems

_DESCRIPTION = """\
Write the contents of files to standard output.  Holes are written as zeros.  If a file is offline, as a whole or in
part, the output stops at the first offline byte with an error.

With --json each piece is an object with `path`, `offset`, `length`, and `data_b64` unless the piece is all zeros.
"""
_EXAMPLES = """\
  scoutfs cat /dev/scoutfs /etc/motd
  scoutfs cat -m meta.img data.img logs/a logs/b | less
  scoutfs cat --json image /etc/motd | jq -r .data_b64 | base64 -d"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    parser = Parser("scoutfs cat", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    add_device(parser, paths="*")
    args = parser.parse(argv)
    problems = Problems("cat")
    files, paths = open_location(args, problems.damaged, default=b"")
    if paths == [b""]:
        parser.error("no file given")
    sys.stdout.flush()
    with files:
        for path in paths:
            try:
                for offset, data in _pieces(files, path):
                    sys.stdout.buffer.write(_json(path, offset, data) if args.json else data)
            except ScoutfsError as error:
                sys.stdout.buffer.flush()
                problems(path, error)
    return problems.status


def _pieces(files: Filesystem, path: bytes) -> Iterator[tuple[int, bytes]]:
    inode = files.resolve(path)
    if not inode.is_regular:
        kind = type_name(inode)
        raise ScoutfsError(f"this is a {kind}, not a regular file")
    if inode.size:
        # The first read may move on to a later commit.  All others must fit it.
        inode, data = files.read_with_inode(inode.ino, 0, READ_SIZE)
        yield 0, data
    for offset in range(READ_SIZE, inode.size, READ_SIZE):
        yield offset, files.read_version(inode, offset, READ_SIZE)
    if files.may_be_older(inode.ino):
        raise ScoutfsError(MAY_BE_OLDER)


def _json(path: bytes, offset: int, data: bytes) -> bytes:
    found: dict[str, Any] = json_path(path) | {"offset": offset, "length": len(data)}
    if data.strip(b"\0"):
        found |= json_bytes("data", data)
    return json_line(found).encode()
