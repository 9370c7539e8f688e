"""Command-line options of the commands that send requests to a mount (spec 06 §7)."""

import argparse
import re
from collections.abc import Mapping
from time import time_ns

from scoutfs.errors import BadValue
from scoutfs.host.amounts import parse_number, parse_size
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.reading.arguments import Parser
lazy from scoutfs.tools.times import parse_time, parse_timestamp

MOUNT_HELP = """\
The volume must be mounted on this host, by mount.scoutfs or by the kernel module.
"""

_STATUS = "0 on success, 1 if the request fails or the mount cannot be reached, 64 for a usage error"

_TIME_LIMIT = (1 << 33) * 1_000_000_000


def mount_parser(
    program: str, *, description: str, examples: str, status: str = _STATUS, usage: str | None = None
) -> Parser:
    """Return the parser for a command that sends requests to a mount."""
    return Parser(program, description=description, examples=examples, status=status, where=MOUNT_HELP, usage=usage)


def add_mount(parser: CommandParser) -> None:
    """Add the mount argument, `args.path`: any path on the mount, by default the current directory."""
    parser.add_mount("path", "PATH", "any path on the mount", omitted=Omitted.CURRENT)


def add_version(parser: argparse.ArgumentParser, *, required: bool = True) -> None:
    """Add the option `-V`, the data version that the file must have."""
    text = "expected data version; see get-attr-x -v"
    parser.add_argument("-V", "--data-version", metavar="VERSION", type=_version, required=required, help=text)


def add_range(parser: argparse.ArgumentParser, *, length: str) -> None:
    """Add the options `-o` and `-l`; `length` describes the default of `-l`."""
    parser.add_argument("-o", "--offset", metavar="SIZE", type=parse_size, default=0, help="start of the range in FILE")
    parser.add_argument(
        "-l", "--length", metavar="SIZE", type=parse_size, help=f"length of the range in bytes; {length} by default"
    )


def time(text: str) -> int:
    """Convert a time of a file to nanoseconds, for argparse.  Any plain number is `SECONDS.NANOSECONDS` here."""
    is_number = re.fullmatch(r"(0[xX]\w+|[0-9]+)(\.\w*)?", text)
    nanoseconds = parse_timestamp(text) if is_number else parse_time(text, time_ns())
    if not 0 <= nanoseconds < _TIME_LIMIT:
        raise BadValue(f"'{text}' is not a time between the years 1970 and 2242")
    return nanoseconds


def _version(text: str) -> int:
    found = parse_number(text)
    if not found:
        raise argparse.ArgumentTypeError("version 0 is not valid: it means that the file never had contents")
    return found


OPERATIONS: Mapping[str, int] = frozendict({"read": 1, "write": 2, "change_size": 4})
"""Bit of each kind of operation that can wait for offline data, by name (spec 06 §5.8)."""
