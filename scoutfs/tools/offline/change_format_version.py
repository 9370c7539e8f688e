"""`scoutfs change-format-version`: upgrade the format version of an unmounted volume (spec 01 §8.3)."""

import argparse
import errno
import os
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.format.superblock import FORMAT_VERSION_MAX, VERSION_BITS
from scoutfs.storage import Device, DeviceError, SystemIO
from scoutfs.storage.super_writes import write_super_block
from scoutfs.tools.arguments import Refusal
from scoutfs.tools.offline.contents import identify_for_writing
from scoutfs.tools.offline.super_blocks import (
    IsDead,
    changed_super,
    check_unused,
    data_part,
    open_device,
    parse_format_version,
    read_super,
    run_offline_command,
)
from scoutfs.tools.parser import CommandParser

_COMMAND = "change-format-version"

_DESCRIPTION = """\
Upgrade the format version of a volume.  No host may have the volume mounted.  Its files do not change.  A
volume cannot be downgraded.  After an interruption, run the command again."""

_EPILOG = f"""\
example:
  scoutfs {_COMMAND} --offline /dev/lun"""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None, is_dead: IsDead | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process."""
    return run_offline_command(_COMMAND, argv, _parse, _upgrade, io, is_dead)


def _upgrade(request: argparse.Namespace, io: SystemIO, is_dead: IsDead) -> None:
    with _devices([request.meta] if request.data is None else [request.meta, request.data], io) as (meta, data):
        _change(meta, data, request.format_version, is_dead)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = CommandParser(f"scoutfs {_COMMAND}", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_usage()
    add = parser.add_argument
    add("meta", metavar="META-DEVICE", help="metadata device of the volume, or its only device")
    add("data", metavar="DATA-DEVICE", nargs="?", help="data device, if the volume has two devices")
    add("-F", "--offline", action="store_true", required=True, help="confirm that no host has the volume mounted")
    text = "new format version (default %(default)s, the latest)"
    add("-V", "--format-version", metavar="1|2", type=parse_format_version, default=FORMAT_VERSION_MAX, help=text)
    return parser.parse(arguments)


@contextmanager
def _devices(paths: Sequence[str], io: SystemIO) -> Iterator[tuple[Device, Device]]:
    """Open and yield (metadata device, data device), which may be two parts of one device.

    Raises ScoutfsError or UsageError.
    """
    with ExitStack() as opened:
        meta = opened.enter_context(open_device(paths[0], "meta", io))
        if len(paths) == 1:
            data = data_part(meta, read_super(meta, "meta"))
            if data is None:
                raise UsageError("no data device argument given")
            yield meta, data
        elif _is_same(*paths):
            yield meta, meta
        else:
            yield meta, opened.enter_context(open_device(paths[1], "data", io))


def _is_same(path: str, other: str) -> bool:
    """Return True if both paths name the same file or device, which could not be opened exclusively twice."""
    try:
        return os.path.samefile(path, other)
    except OSError:
        return False


def _change(meta: Device, data: Device, wanted: int, is_dead: IsDead) -> None:
    """Run the safety checks, write version `wanted` to each superblock, and print a summary.  Raises ScoutfsError."""
    meta_super = read_super(meta, "meta")
    data_super = read_super(data, "data", fsid=meta_super.fsid)
    versions = (meta_super.fmt_vers, data_super.fmt_vers)
    if versions == (wanted, wanted):
        print(f"both metadata and data device format version are already {wanted}, nothing to do.")
        return
    if not meta_super.is_meta:
        raise Refusal("device argument #1 is not a meta device (swap arguments?)")
    if data_super.is_meta:
        raise Refusal("device argument #2 is not a data device (swap arguments?)")
    identify_for_writing([meta] if data.start else [meta, data])
    check_unused(meta, meta_super, "change the format version", is_dead)
    if wanted < max(versions):
        present = f"Meta Format Version: {versions[0]} and Data Format Version: {versions[1]}"
        raise Refusal(f"Downgrade of {present} to Format Version: {wanted} is not allowed", errno.EPERM)
    written = 0
    for device, super_block in ((meta, meta_super), (data, data_super)):
        if super_block.fmt_vers == wanted:
            continue
        fmt_vers = wanted | (super_block.raw.fmt_vers & VERSION_BITS)
        try:
            write_super_block(device, changed_super(super_block, {"fmt_vers": fmt_vers}))
        except DeviceError as error:
            if not written:
                raise
            text = "the other device already has the new version: run this command again before the next mount"
            raise ScoutfsError(f"{error}\n{text}", error.errno) from error
        written += 1
    print(
        "Successfully updated format version for scoutfs filesystem:",
        f"  meta device path:     {meta.path}",
        f"  data device path:     {data.path}",
        f"  fsid:                 {meta_super.fsid:x}",
        f"  uuid:                 {uuid.UUID(bytes=meta_super.uuid)}",
        f"  format version:       {wanted}",
        sep="\n",
    )
