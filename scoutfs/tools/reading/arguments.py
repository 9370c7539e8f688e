"""Command-line options of the commands that read a volume from its devices: the volume, and paths in it.

The volume can be given in three ways: its only device; its data device, and its metadata device with `-m`; or any path
on a mount of it on this host, by mount.scoutfs or by the kernel. In the last case the devices of the mount are read,
after it has committed its changes.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.metadata.damaged import Report
from scoutfs.storage.identity import DataDeviceOnly
from scoutfs.tools.arguments import CommandParser, run_command
from scoutfs.tools.reading.mounts import Mounted, commit, on_mount

CACHE_BYTES = 32 << 20
"""Size of the block cache of a command."""

VOLUME_HELP = """\
The command only reads the volume, which may be mounted on any host; it sees committed changes.  DEVICE is the device or
image file of the volume.  For a volume on two devices, give the data device as DEVICE and the metadata device with -m.
DEVICE can also be a path on a mount of the volume on this host; if all operands are such paths, each names a file.
"""

_NUMBER = re.compile(r"-[0-9]")
_NO_OPTION = "\0"
"""Prefix of words that are not options although they begin with a dash; arguments of a process cannot contain it."""


class Parser(CommandParser):
    """Parser that accepts negative numbers as operands: words that match `_NUMBER` are not options."""

    def __init__(
        self,
        program: str,
        *,
        description: str,
        examples: str,
        status: str = "",
        where: str = VOLUME_HELP,
        **settings: Any,
    ) -> None:
        status = status or "0 on success, 1 if something could not be read, 64 for a usage error"
        super().__init__(
            prog=program,
            description=f"{description}\n{where}",
            epilog=f"exit status: {status}\n\nexamples:\n{examples}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            **settings,
        )

    def parse(self, argv: Sequence[str] | None) -> argparse.Namespace:
        """Parse `argv`, or the arguments of the process if it is None."""
        words = list(sys.argv[1:] if argv is None else argv)
        end = words.index("--") if "--" in words else len(words)
        marked = [_NO_OPTION + word if self._is_number(word) else word for word in words[:end]]
        # parse_intermixed_args() parses the words twice and loses the `--` in between.
        return self.parse_intermixed_args(marked + [_NO_OPTION + word for word in words[end + 1 :]])

    def run(self, argv: Sequence[str] | None, body: Callable[[argparse.Namespace], int]) -> int:
        """Parse `argv` and pass it to `body`; return the exit status, with the messages of `run_command`."""
        args = self.parse(argv)
        return run_command(self.prog.removeprefix("scoutfs "), self.prog, lambda: body(args))

    def error(self, message: str) -> NoReturn:
        """Print the message and a hint at --help, and exit."""
        message = message.replace(_NO_OPTION, "")
        volume = self._option_string_actions.get("-p")
        if volume is not None and volume.nargs is None and re.match("unrecognized arguments: [^-]", message):
            message += f": give the {volume.metavar} with -p"
        super().error(message)

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        return super()._get_value(action, arg_string.removeprefix(_NO_OPTION))

    def _is_number(self, word: str) -> bool:
        return bool(_NUMBER.match(word)) and word[:2] not in self._option_string_actions


def add_metadata_device(parser: argparse.ArgumentParser) -> None:
    """Add the option `-m`."""
    parser.add_argument("-m", "--metadev", metavar="DEVICE", help="metadata device of a volume on two devices")


def add_device(parser: argparse.ArgumentParser, *, paths: str | None = None) -> None:
    """Add the operand for the volume, and for paths on it if `paths` is given (`nargs` of argparse)."""
    add_metadata_device(parser)
    parser.add_argument("device", metavar="DEVICE", help="device or image file of the volume")
    if paths:
        text = "path from the root of the volume"
        # Without a default, argparse lists optional operands as missing.
        parser.add_argument("paths", metavar="PATH", nargs=paths, default=[], type=operand, help=text)


def add_path_option(parser: argparse.ArgumentParser, *, operand: bool = False) -> None:
    """Add the option `-p`, which names the mount in the original's commands.

    operand: also accept the volume as an operand, as in df(1)
    """
    add_metadata_device(parser)
    parser.add_argument(
        "-p",
        "--path",
        dest="device",
        metavar="DEVICE",
        default=os.environ.get("SCOUTFS_MOUNT_PATH") or ".",
        help="device or image file of the volume, or a path on a mount of it; $SCOUTFS_MOUNT_PATH or the current"
        " directory by default",
    )
    if operand:
        add_operand(parser, "device", "DEVICE", "like -p DEVICE")


def add_operand(parser: argparse.ArgumentParser, dest: str, metavar: str, text: str) -> None:
    """Add an optional operand that replaces the value of an option."""
    parser.add_argument(dest, metavar=metavar, nargs="?", default=argparse.SUPPRESS, help=text)


def add_json(parser: argparse.ArgumentParser) -> None:
    """Add the option `--json`."""
    parser.add_argument("--json", action="store_true", help="print JSON, one object per line")


class Location(NamedTuple):
    """Open volume, and the selected paths on it."""

    files: Filesystem
    paths: list[bytes]


def open_location(args: argparse.Namespace, report: Report | None = None, *, default: bytes = b"/") -> Location:
    """Open the volume that `args` names.  Damaged blocks are skipped and reported.

    A mount commits its changes first, so that the command sees them.

    report: called for each damaged block; by default its text is printed on standard error
    default: path if `args` has no paths and the operand is not on a mount

    Raises VolumeError, DeviceError, and ScoutfsError.
    """
    report = report or _print_damage
    mounted = operands_on_mount(args)
    if mounted is None:
        if os.path.isdir(args.device):
            raise ScoutfsError(f"{args.device}: no ScoutFS volume is mounted here: give the devices of the volume")
        paths = list(getattr(args, "paths", None) or [])
        return Location(_open(args.device, args.metadev, report), paths or [default])
    commit(mounted)
    files = _open(mounted.data, args.metadev or mounted.metadata, report)
    return Location(files, [operand.path for operand in mounted.operands])


def operands_on_mount(args: argparse.Namespace) -> Mounted | None:
    """Return the mount that `args` names, with its files on it; None if `args` names devices."""
    return on_mount(args.device, getattr(args, "paths", None) or ())


def mount_to_ask(args: argparse.Namespace) -> Mounted | None:
    """Return `operands_on_mount` if that mount is to be asked; None if the devices must be read."""
    mounted = operands_on_mount(args)
    return mounted if mounted is not None and mounted.has_changes and args.metadev is None else None


def operand(text: str) -> bytes:
    """Return a path or name as bytes."""
    return os.fsencode(text)


def open_volume(args: argparse.Namespace) -> Filesystem:
    """Open the volume that `args` names. Raises the errors of `open_location`."""
    return open_location(args).files


def number(text: str) -> int:
    """Parse a 64-bit number in C notation; -1 is the greatest number. Raises ValueError."""
    text = text.strip(" ")
    if re.fullmatch("0[0-7]+", text):
        text = f"0o{text[1:]}"
    try:
        value = int(text, 0)
    except ValueError:
        raise ValueError(f"'{text}' is not a number") from None
    if not -(2**63) <= value < 2**64:
        raise ValueError(f"{text} does not fit into 64 bits")
    return value & 2**64 - 1


def numbers(text: str, count: int, what: str) -> tuple[int, ...]:
    """Parse up to `count` numbers joined by dots; missing ones are 0.

    Raises ArgumentTypeError.
    """
    words = text.strip(" ").split(".")
    try:
        if len(words) > count:
            raise ValueError(f"more than {count} numbers")
        found = [number(word) for word in words]
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"'{text.strip(' ')}' is not a {what}: {error}") from error
    return (*found, *[0] * (count - len(found)))


def _open(device: str, metadata: str | None, report: Report) -> Filesystem:
    """Open a volume; the two devices may be given in any order."""
    try:
        return Filesystem.open(device, metadata, cache_bytes=CACHE_BYTES, report_damage=report)
    except DataDeviceOnly as error:
        raise ScoutfsError(f"{error}, one of them with -m") from error


def _print_damage(text: str, lost: bool) -> None:
    sys.stdout.flush()
    print(f"scoutfs: {text}", file=sys.stderr)
