"""Command-line options of the commands that read a volume from its devices: the volume, and paths in it.

There are three ways to name the volume: by its only device; by its data device, with the metadata device after `-m`;
or by any path on a local mount of it, in user space or by the kernel module.  In the last case, the node first commits
its changes, and the command then reads the mount's devices.
"""

import argparse
import errno
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from scoutfs.errors import BadValue, ScoutfsError
from scoutfs.host.amounts import U64_MAX, parse_number
from scoutfs.tools.arguments import run_command
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.reading.mounts import Mounted, commit, on_mount
lazy from scoutfs.files.filesystem import Filesystem
lazy from scoutfs.metadata.damaged import Report
lazy from scoutfs.storage.identity import DataDeviceOnly

CACHE_BYTES = 32 << 20
"""Size in bytes of a command's metadata block cache."""

VOLUME_HELP = """\
The command only reads the volume, which may be mounted on any host; it sees committed changes.  DEVICE is the device or
image file of the volume.  For a volume on two devices, give the data device as DEVICE and the metadata device with -m.
DEVICE can also be a path on a mount of the volume on this host; if all operands are such paths, each names a file.
"""

_DEVICE_HELP = "device or image file of the volume, or a path on a mount of it"


class Parser(CommandParser):
    """Parser that assembles its help from the usual parts, and reports errors like the kernel module's tool.

    status: meaning of the exit statuses
    where: paragraph that explains how the command names its volume
    """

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
            program,
            description=f"{description}\n{where}",
            epilog=f"exit status: {status}\n\nexamples:\n{examples}",
            **settings,
        )

    def run(self, argv: Sequence[str] | None, body: Callable[[argparse.Namespace], int]) -> int:
        """Parse `argv` and pass it to `body`; return the exit status, with the messages of `run_command`."""
        args = self.parse(argv)
        return run_command(self.prog.removeprefix("scoutfs "), self.prog, lambda: body(args))


def add_metadata_device(parser: argparse.ArgumentParser) -> None:
    """Add the option `-m`, which names the metadata device of a two-device volume."""
    parser.add_argument("-m", "--metadev", metavar="DEVICE", help="metadata device of a volume on two devices")


def add_device(parser: CommandParser, *, paths: str | None = None) -> None:
    """Add the required volume argument, `args.device`, for a command that reads files.

    paths: also add operands for paths on the volume, with this `nargs` of argparse
    """
    add_metadata_device(parser)
    parser.add_mount("device", "DEVICE", _DEVICE_HELP, omitted=Omitted.ERROR, accepts_device=True)
    if paths:
        text = "path from the root of the volume"
        # Without a default, argparse lists optional operands as missing.
        parser.add_argument("paths", metavar="PATH", nargs=paths, default=[], type=operand, help=text)


def add_path_option(parser: CommandParser, recognize: Callable[[str], bool] | None = None) -> None:
    """Add the optional volume argument, `args.device`, for a query about the whole volume.

    recognize: see `CommandParser.add_mount`
    """
    add_metadata_device(parser)
    parser.add_mount(
        "device", "DEVICE", _DEVICE_HELP, omitted=Omitted.CURRENT, accepts_device=True, recognize=recognize
    )


def add_json(parser: argparse.ArgumentParser) -> None:
    """Add the option `--json`."""
    parser.add_argument("--json", action="store_true", help="print JSON, one object per line")


class Location(NamedTuple):
    """An open volume, and the paths on it that the command line selects."""

    files: Filesystem
    paths: list[bytes]


def open_location(
    args: argparse.Namespace, report: Report | None = None, *, default: bytes = b"/", all_logs: bool = False
) -> Location:
    """Open the volume that `args` names.  Damaged blocks are skipped and reported.

    If it is named by a mount, that node first commits its changes, so that the command sees them.

    report: called for each damaged block; by default, a message is printed on standard error
    default: the path to use if `args` has no paths and the operand is not on a mount
    all_logs: see `commit`

    Raises VolumeError, DeviceError, and ScoutfsError.
    """
    report = report or _print_damage
    mounted = operands_on_mount(args)
    if mounted is None:
        if os.path.isdir(args.device):
            raise ScoutfsError(f"{args.device}: no ScoutFS volume is mounted here: give the devices of the volume")
        paths = list(getattr(args, "paths", None) or [])
        return Location(_open(args.device, args.metadev, report), paths or [default])
    delay = commit(mounted, all_logs=all_logs)
    files = _open(mounted.data, args.metadev or mounted.metadata, report)
    if delay:
        report(delay, True)
        files.volume.log_losses += (delay,)
    return Location(files, [named.path for named in mounted.operands])


def operands_on_mount(args: argparse.Namespace) -> Mounted | None:
    """Return the mount that `args` names and the files named on it, or None if `args` names devices."""
    return on_mount(args.device, getattr(args, "paths", None) or ())


def mount_to_ask(args: argparse.Namespace) -> Mounted | None:
    """Return the mount that `args` names if the command should query it for uncommitted changes.

    Return None if the command should read the devices instead.
    """
    mounted = operands_on_mount(args)
    return mounted if mounted is not None and mounted.has_changes and args.metadev is None else None


def operand(text: str) -> bytes:
    """Convert a path or name from the command line to bytes, as an argparse type."""
    return os.fsencode(text)


@contextmanager
def open_volume(args: argparse.Namespace) -> Iterator[Filesystem]:
    """Open the volume that `args` names for a query about all of it. Raises the errors of `open_location`.

    After the query, it raises the error of `check_logs`.
    """
    with open_location(args, all_logs=True).files as files:
        yield files
    check_logs(files)


def check_logs(files: Filesystem) -> None:
    """Raise ScoutfsError if synced changes may be missing, for a command that does not count problems."""
    if files.volume.log_losses:
        raise ScoutfsError("the result may lack changes that were synced", errno.EIO)


def number(text: str) -> int:
    """Parse a 64-bit number; negative ones wrap around, so -1 is the maximum.  Raises BadValue."""
    return parse_number(text, least=-(2**63)) & U64_MAX


def numbers(text: str, count: int, what: str) -> tuple[int, ...]:
    """Parse up to `count` numbers joined by dots; missing ones are 0.

    what: name of the value in the error message

    Raises ArgumentTypeError.
    """
    words = text.strip(" ").split(".")
    try:
        if len(words) > count:
            raise BadValue(f"more than {count} numbers")
        found = [number(word) for word in words]
    except BadValue as error:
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
