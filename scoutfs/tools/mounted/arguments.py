"""Command-line options of the commands that send requests to a mount (spec 06 §7)."""

import argparse
from collections.abc import Callable, Mapping
from types import MappingProxyType

from scoutfs.tools.arguments import BadValue, parse_number, parse_size
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.reading.arguments import Parser

MOUNT_HELP = """\
The volume must be mounted on this host, by mount.scoutfs or by the kernel module.
"""

_STATUS = "0 on success, 1 if the request fails or the mount cannot be reached, 64 for a usage error"

_NANOSECONDS = 1_000_000_000

_DECIMALS = 9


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
    parser.add_argument("-o", "--offset", metavar="SIZE", type=size, default=0, help="start of the range in FILE")
    parser.add_argument(
        "-l", "--length", metavar="SIZE", type=size, help=f"length of the range in bytes; {length} by default"
    )


def number(text: str) -> int:
    """Parse a number in C notation, as an argparse type."""
    return _for_argparse(parse_number, text)


def size(text: str) -> int:
    """Parse a size in bytes, as an argparse type.  The suffixes K, M, G, T and P are powers of 1024."""
    return _for_argparse(parse_size, text)


def time(text: str) -> int:
    """Convert `SECONDS.NANOSECONDS` to nanoseconds, for argparse.

    The kernel module's tool parses both parts as integers.  If the second part has nine digits, as stat prints it, that
    is the same as a decimal fraction.  With fewer digits, a leading zero could mean a fraction, a decimal integer or an
    octal one, so it is refused.
    """
    seconds, _, nanoseconds = text.partition(".")
    if 1 < len(nanoseconds) < _DECIMALS and nanoseconds.startswith("0"):
        raise argparse.ArgumentTypeError(f"'{text}' is ambiguous: write all nine decimals, or no leading zeros")
    is_malformed = len(nanoseconds) > _DECIMALS or bool(nanoseconds.strip("0123456789"))
    if is_malformed or number(seconds) >= 1 << 33:
        raise argparse.ArgumentTypeError(f"'{text}' is not a time in the form SECONDS.NANOSECONDS")
    return number(seconds) * _NANOSECONDS + int(nanoseconds or "0")


def _version(text: str) -> int:
    found = number(text)
    if not found:
        raise argparse.ArgumentTypeError("version 0 is not valid: it means that the file never had contents")
    return found


def _for_argparse[Value](parse: Callable[[str], Value], text: str) -> Value:
    try:
        return parse(text)
    except BadValue as error:
        raise argparse.ArgumentTypeError(str(error)) from error


OPERATIONS: Mapping[str, int] = MappingProxyType({"read": 1, "write": 2, "change_size": 4})
"""Bit of each kind of operation that can wait for offline data, by name (spec 06 §5.8)."""
