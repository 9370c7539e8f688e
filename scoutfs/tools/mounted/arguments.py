"""Command-line options of the commands that send requests to a mount (spec 06 §7)."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import TypeVar

from scoutfs.tools.arguments import BadValue, parse_number, parse_size
from scoutfs.tools.reading.arguments import Parser, add_operand

MOUNT_HELP = """\
The volume must be mounted on this host, by mount.scoutfs or by the kernel module.
"""

_STATUS = "0 on success, 1 if the request fails or the mount cannot be reached, 64 for a usage error"

_NANOSECONDS = 1_000_000_000

_DECIMALS = 9

_Value = TypeVar("_Value")


def mount_parser(
    program: str, *, description: str, examples: str, status: str = _STATUS, usage: str | None = None
) -> Parser:
    """Return the parser for a command that sends requests to a mount."""
    return Parser(program, description=description, examples=examples, status=status, where=MOUNT_HELP, usage=usage)


def add_mount(parser: argparse.ArgumentParser, *, operand: bool = False) -> None:
    """Add the option `-p`: any path on the mount.

    operand: also accept the path as an operand
    """
    parser.add_argument(
        "-p",
        "--path",
        metavar="PATH",
        default=os.environ.get("SCOUTFS_MOUNT_PATH") or ".",
        help="any path on the mount; $SCOUTFS_MOUNT_PATH or the current directory by default",
    )
    if operand:
        add_operand(parser, "path", "PATH", "like -p PATH")


def add_version(parser: argparse.ArgumentParser, *, required: bool = True) -> None:
    """Add the option `-V`."""
    text = "expected data version; see get-attr-x -v"
    parser.add_argument("-V", "--data-version", metavar="VERSION", type=_version, required=required, help=text)


def add_range(parser: argparse.ArgumentParser, *, length: str) -> None:
    """Add the options `-o` and `-l`; `length` describes the default of `-l`."""
    parser.add_argument("-o", "--offset", metavar="SIZE", type=size, default=0, help="start of the range in FILE")
    parser.add_argument(
        "-l", "--length", metavar="SIZE", type=size, help=f"length of the range in bytes; {length} by default"
    )


def number(text: str) -> int:
    """Return a number in C notation, for argparse."""
    return _for_argparse(parse_number, text)


def size(text: str) -> int:
    """Return a size in bytes, for argparse; the suffixes K M G T P are powers of 1024."""
    return _for_argparse(parse_size, text)


def time(text: str) -> int:
    """Return nanoseconds of `SECONDS.NANOSECONDS`, for argparse.

    The original parses both parts as integers. With nine digits, as stat prints them, the second part equals decimals.
    With fewer digits a leading zero is ambiguous: decimals, an integer, or an octal number.
    """
    seconds, _, nanoseconds = text.partition(".")
    if len(nanoseconds) < _DECIMALS and len(nanoseconds) > 1 and nanoseconds.startswith("0"):
        raise argparse.ArgumentTypeError(f"'{text}' is ambiguous: write all nine decimals, or no leading zeros")
    if len(nanoseconds) > _DECIMALS or nanoseconds.strip("0123456789") or (whole := number(seconds)) >= 1 << 33:
        raise argparse.ArgumentTypeError(f"'{text}' is not a time in the form SECONDS.NANOSECONDS")
    return whole * _NANOSECONDS + int(nanoseconds or "0")


def _version(text: str) -> int:
    found = number(text)
    if not found:
        raise argparse.ArgumentTypeError("version 0 is not valid: it means that the file never had contents")
    return found


def _for_argparse(parse: Callable[[str], _Value], text: str) -> _Value:
    try:
        return parse(text)
    except BadValue as error:
        raise argparse.ArgumentTypeError(str(error)) from error


OPERATIONS: Mapping[str, int] = MappingProxyType({"read": 1, "write": 2, "change_size": 4})
