"""`scoutfs change-format-version`: upgrade the format version of an unmounted volume (spec 01 §8.3)."""

import errno
import os
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from scoutfs.errors import ScoutfsError, UsageError
from scoutfs.format.superblock import FORMAT_VERSION_MAX, VERSION_BITS
from scoutfs.storage import Device, DeviceError, SystemIO
from scoutfs.storage.super_writes import write_super_block
from scoutfs.tools.arguments import Option, Refusal, scan_names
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

_COMMAND = "change-format-version"

_OPTIONS = (
    Option("offline", "F"),
    Option("format-version", "V", takes_value=True),
)

_USAGE = f"usage: scoutfs {_COMMAND} {{-F|--offline}} [-V 1|2] META-DEVICE [DATA-DEVICE]"

_HELP = f"""\

Upgrade the format version of a volume.  No host may have the volume mounted.  Its files do not change.  A
volume cannot be downgraded.  For a volume on one device, give only that device.

  -F, --offline             confirm that no host has the volume mounted; required
  -V, --format-version 1|2  new format version (default {FORMAT_VERSION_MAX}, the latest)
  -h, --help                print this help

After an interruption, run the command again.

example:
  scoutfs {_COMMAND} --offline /dev/lun"""


@dataclass
class _Request:
    paths: list[str] = field(default_factory=list)
    fmt_vers: int = FORMAT_VERSION_MAX
    offline: bool = False


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None, is_dead: IsDead | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process."""
    return run_offline_command(_COMMAND, argv, _parse, _upgrade, io, is_dead)


def _upgrade(request: _Request, io: SystemIO, is_dead: IsDead) -> None:
    with _devices(request.paths, io) as (meta, data):
        _change(meta, data, request.fmt_vers, is_dead)


def _parse(arguments: Sequence[str]) -> _Request:
    """Parse the command line; raises UsageError."""
    request = _Request()
    for name, value in scan_names(arguments, _OPTIONS, _USAGE, _HELP):
        match name:
            case "offline":
                request.offline = True
            case "format-version":
                request.fmt_vers = parse_format_version(value)
            case _:
                if len(request.paths) == 2:
                    raise UsageError("more than two device arguments given")
                request.paths.append(value)
    if not request.offline:
        raise UsageError("must specify --offline")
    if not request.paths:
        raise UsageError("no metadata device argument given")
    return request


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
