"""`mkfs.scoutfs` and `scoutfs mkfs`: create a volume on one or two devices (spec 01 §6)."""

import argparse
import errno
import os
import secrets
import sys
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from scoutfs.errors import BadValue, ScoutfsError, UsageError
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.label import LABEL_MAX, label_fault
from scoutfs.format.superblock import FORMAT_VERSION_MAX
from scoutfs.host.amounts import parse_count, parse_number, parse_size
from scoutfs.host.sizes import size_text
from scoutfs.host.standard_streams import open_missing_streams
from scoutfs.keys.volume_keys import new_record
from scoutfs.metadata.capacity import files_in, total_blocks_for, usable_blocks
from scoutfs.metadata.shared_trees.watermarks import AllocatorWatermarks
from scoutfs.storage import Device, DeviceError, Sharing, SystemIO
from scoutfs.storage.creation import (
    DATA_BLOCKS_MIN,
    META_BLOCKS_MIN,
    SINGLE_META_LEAST,
    SINGLE_ROUNDING,
    NewVolume,
    single_device_split,
    write_volume,
)
from scoutfs.storage.signatures import probe
from scoutfs.tools.arguments import expand_devices, run_command
from scoutfs.tools.json_output import json_address, json_id, json_line, json_name
from scoutfs.tools.offline.change_kernel_hosts import (
    KERNEL_META_SIZE_MIN,
    MODULE_CANNOT_REPLAY,
    MODULE_NEEDS_TWO_DEVICES,
    module_obstacle,
    module_size_warnings,
)
from scoutfs.tools.offline.contents import refuse_contents, running_node_warnings, wipe_signatures
from scoutfs.tools.offline.fencing_method import (
    AUTO,
    DAEMON,
    RESERVATIONS,
    backstore_warnings,
    choose_method,
    stays_reserved,
)
from scoutfs.tools.offline.live_mounts import refuse_mounted
from scoutfs.tools.offline.super_blocks import parse_format_version
from scoutfs.tools.parser import CommandParser
from scoutfs.tools.quorum_slots import add_slots, resolve_slots, slot_lines, slot_warnings
from scoutfs.tools.wrong_paths import refuse_directory

SIZE_MIN = 256 << 20
"""Minimum bytes of metadata and of data, unless -A is given.  A server needs this much metadata for three nodes."""

KERNEL_SIZE_MIN = 64 << 30
"""The same minimum with --kernel-hosts, which is that of the kernel module's mkfs."""

_ZONE_BLOCKS_MIN = 1 << 20
_ZONES_MAX = 1024
_ID_MAX = 2**32 - 2

_MAP_TWO_DEVICES = f"{MODULE_NEEDS_TWO_DEVICES}: give two, such as two linear mappings of dmsetup(8)"

_CANNOT_GROW = "On one device, the metadata cannot grow later.  For more files, run mkfs again with -f --files NUMBER."

_USAGE = """\
%(prog)s [OPTION...] -Q NR,ADDRESS,PORT... META-DEVICE DATA-DEVICE
       %(prog)s [OPTION...] -Q NR,ADDRESS,PORT... [--files NUMBER] DEVICE"""

_DESCRIPTION = """\
Create a ScoutFS volume on one or two devices.  A device can be a block device or a regular file.
As in the other commands, two devices can also be given as -m META-DEVICE DATA-DEVICE.
Give at least one quorum slot, and three or five to tolerate failures.  All use the same address family."""

_EPILOG = """\
SIZE is in bytes, or has a unit, as in 64K or 1.5GiB (powers of 1024).

On one device, the metadata is at the start and the data follows.  The metadata cannot grow later.
It gets 4%% and at least 384 MiB, but at most half of the device, rounded down to 1 MiB.

examples:
  %(prog)s -Q 0,10.0.0.1,23450 -Q 1,10.0.0.2,23450 -Q 2,10.0.0.3,23450 /dev/lun
  %(prog)s -Q 0,fd00::1,23450 -Q 1,host-b,23450 -Q 2,host-c,23450 /dev/meta /dev/data
  truncate -s 10G image; %(prog)s -Q 0,127.0.0.1,23450 --root-owner $(id -u):$(id -g) image"""


class _Request(argparse.Namespace):
    """The parsed command line of mkfs.  Sizes are in bytes, and 0 if they were not given."""

    @property
    def has_intent_log(self) -> bool:
        """True if the volume gets intent logs, which is the default unless the kernel module has to mount it."""
        return not self.kernel_hosts if self.intent_log is None else self.intent_log

    def note(self, text: str) -> None:
        """Print an informational message, unless --quiet was given.  With --json it goes to standard error."""
        if not self.quiet:
            print(text, file=sys.stderr if self.json else sys.stdout)


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None) -> int:
    """Run the program and return its exit status.

    argv: the arguments of `scoutfs mkfs`, or None to run as `mkfs.scoutfs` with the process's arguments
    """
    open_missing_streams()
    program = "mkfs.scoutfs" if argv is None else "scoutfs mkfs"
    arguments = list(sys.argv[1:] if argv is None else argv)

    def body() -> int:
        _make(_parse(arguments, program), io or SystemIO(), os.environ)
        return 0

    try:
        return run_command("mkfs", program, body)
    except SystemExit as end:  # the parser has printed its help or an error
        return int(end.code or 0)


def _parse(arguments: Sequence[str], program: str) -> _Request:
    """Parse the command line and check everything that does not need the devices; raises UsageError."""
    if list(arguments) == ["-V"]:
        arguments = ["--version"]
    request = _Request(**vars(_parser(program).parse(expand_devices(arguments, ambiguous=True))))
    request.paths = [request.meta] if request.data is None else [request.meta, request.data]
    request.slots = resolve_slots(request.slots)
    if request.metadata_size and len(request.paths) == 2:
        raise UsageError("--metadata-size is only valid for a volume on one device")
    if request.metadata_size and request.files:
        raise UsageError("--files and --metadata-size both set the size of the metadata: give only one of them")
    if request.kernel_hosts:
        if request.intent_log:
            raise UsageError(f"{MODULE_CANNOT_REPLAY}: give either --kernel-hosts or --intent-log")
        obstacle = module_obstacle(request.slots, uses_reservations=request.fencing == RESERVATIONS)
        if obstacle:
            raise UsageError(obstacle)
        if len(request.paths) == 1:
            raise UsageError(_MAP_TWO_DEVICES)
    return request


def _parser(program: str) -> CommandParser:
    parser = CommandParser(program, usage=_USAGE, description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_usage()
    parser.add_version("--version")
    add_slots(parser)
    add = parser.add_argument
    add("meta", metavar="DEVICE", help="the metadata device, or the only device")
    add("data", metavar="DATA-DEVICE", nargs="?", help="the data device")
    text = "overwrite existing contents; twice: even a volume that other hosts may have mounted"
    add("-f", "--force", action="count", default=0, help=f"{text}; a device that is in use on this host is refused")
    text = "allow less than 256 MiB of metadata or data, or less than 64 GiB with --kernel-hosts"
    add("-A", "--allow-small-size", dest="allow_small", action="store_true", help=text)
    for names, dest, what, unit, text in (
        (("-m", "--max-meta-size"), "meta_limit", "Meta dev size", LARGE_BLOCK_SIZE, "use at most SIZE for metadata"),
        (("-d", "--max-data-size"), "data_limit", "Data dev size", SMALL_BLOCK_SIZE, "use at most SIZE for data"),
        (("--metadata-size",), "metadata_size", "Metadata size", LARGE_BLOCK_SIZE, "on one device: SIZE for metadata"),
    ):
        text += f", rounded down to {size_text(unit)}"
        add(*names, dest=dest, metavar="SIZE", type=partial(_rounded, what=what, unit=unit), default=0, help=text)
    text = "on one device: size the metadata for NUMBER files, such as 500K or 20M; on two: check that it holds them"
    add("-N", "--files", metavar="NUMBER", type=partial(parse_count, least=1), default=0, help=text)
    text = "size of the zones in which nodes allocate data, in 4 KiB blocks"
    blocks = partial(parse_number, least=1)
    add("-z", "--data-alloc-zone-blocks", dest="zone_blocks", metavar="NR", type=blocks, default=0, help=text)
    text = "format version (default %(default)s); -V without other arguments is --version"
    add("-V", "--format-version", metavar="1|2", type=parse_format_version, default=FORMAT_VERSION_MAX, help=text)
    text = f"name of the volume for LABEL= in /etc/fstab, at most {LABEL_MAX} bytes"
    add("-L", "--label", metavar="NAME", type=_label, default="", help=text)
    add("--root-owner", metavar="UID:GID", type=_owner, help="owner of the root directory (default 0:0)")
    text = "reservations: built in, by the persistent reservations of SCSI or NVMe devices; daemon: by scoutfs-fenced"
    text += "; auto (default): reservations if they work"
    add("--fencing", metavar="METHOD", choices=(AUTO, RESERVATIONS, DAEMON), default=AUTO, help=text)
    text = "hosts with the kernel module will mount the volume too; implies --no-intent-log, --fencing daemon"
    text += ", and no key for the traffic between the nodes; needs two devices of 64 GiB"
    add("--kernel-hosts", action="store_true", help=text)
    text = "give each node a log that makes fsync fast (default), or make each fsync a commit"
    add("--intent-log", action=argparse.BooleanOptionalAction, help=text)
    add("-q", "--quiet", action="store_true", help="print only errors and warnings")
    add("--json", action="store_true", help="print the result as JSON")
    return parser


def _label(value: str) -> str:
    if value and (fault := label_fault(value)):
        raise BadValue(fault)
    return value


def _owner(value: str) -> tuple[int, int]:
    uid, _, gid = value.partition(":")
    try:
        return parse_number(uid, most=_ID_MAX), parse_number(gid, most=_ID_MAX)
    except BadValue as error:
        example = f"{os.getuid()}:{os.getgid()}"
        raise BadValue(f"'{value}' is not in the form UID:GID, such as {example}, without leading zeros") from error


def _rounded(value: str, what: str, unit: int) -> int:
    size = parse_size(value)
    rounded = size // unit * unit
    if size and not rounded:
        raise BadValue(f"{what} {size} is less than {unit} bytes")
    if rounded != size:
        print(f"{what} {size} rounded down to {rounded} bytes", file=sys.stderr)
    return rounded


def _size_warnings(meta_size: int, request: _Request) -> list[str]:
    """Return a warning if the metadata is too small for our server, or for that of the hosts with the kernel module."""
    if meta_size < SIZE_MIN:
        module = f", the kernel module about {size_text(KERNEL_META_SIZE_MIN)}" if request.kernel_hosts else ""
        text = f"too small: user-space servers need {size_text(SIZE_MIN)}{module}"
        return [f"warning: {size_text(meta_size)} of metadata is {text}"]
    members = len(request.slots)
    if request.kernel_hosts:
        return module_size_warnings(meta_size, members)
    blocks = meta_size // LARGE_BLOCK_SIZE
    if AllocatorWatermarks.of_volume(blocks, 0).merging(members) > blocks - usable_blocks(blocks):
        text = f"too small for {members} nodes, which leave little or none of it for files"
        return [f"warning: {size_text(meta_size)} of metadata is {text}: provide more, or use fewer slots"]
    return []


def _make(request: _Request, io: SystemIO, environment: Mapping[str, str]) -> None:
    """Create the volume and print a summary.  All checks precede the first write.  Raises ScoutfsError."""
    fsid, uuid_, created = _identity(environment)
    with _devices(request, io) as (meta, data):
        warnings: list[str] = []
        whole = (meta,) if meta is data else (meta, data)
        if request.kernel_hosts and meta.shares_storage_with(data):
            raise ScoutfsError(f"{meta.path}: {_MAP_TWO_DEVICES}", errno.EINVAL)
        if len(request.paths) == 1:
            meta, data = _split(meta, request)
        meta_size = _usable_size("meta", meta.size, request.meta_limit, META_BLOCKS_MIN * LARGE_BLOCK_SIZE, request)
        data_size = _usable_size("data", data.size, request.data_limit, DATA_BLOCKS_MIN * SMALL_BLOCK_SIZE, request)
        data_blocks = data_size // SMALL_BLOCK_SIZE
        _check_zone(request.zone_blocks, data_blocks)
        _check_files(request.files, meta_size)
        warnings += _size_warnings(meta_size, request)
        warnings += slot_warnings(request.slots)
        warnings += backstore_warnings(whole)
        if request.root_owner is None and os.geteuid():
            text = "only root can write to this volume: to own its root directory, use --root-owner"
            warnings.append(f"warning: {text} {os.geteuid()}:{os.getegid()}")
        if request.force == 1:
            refuse_mounted(whole, "give -f twice")
        method, note = choose_method(
            request.fencing, whole, request.slots, force=bool(request.force), has_kernel_hosts=request.kernel_hosts
        )
        if request.force:
            warnings += [f"warning: {line}" for line in running_node_warnings(meta)]
            for device in whole:
                wipe_signatures(device)
        new = NewVolume(
            fsid,
            uuid_.bytes,
            created,
            request.format_version,
            meta_size // LARGE_BLOCK_SIZE,
            data_blocks,
            request.slots,
            request.zone_blocks,
            request.root_owner or (0, 0),
            method == RESERVATIONS,
            request.kernel_hosts,
            request.has_intent_log,
            inherits_fences=stays_reserved(whole),
            key=None if request.kernel_hosts else new_record(1),
            label=request.label,
        )
        write_volume(meta, data, new)
        if request.force:
            warnings += _remaining_signatures(meta, data)
        for line in warnings:
            print(line, file=sys.stderr)
        if request.json:
            print(json_line(_as_json(new, meta, data)), end="")
        elif not request.quiet:
            print(_summary(new, meta, data))
            if len(request.paths) == 1:
                print(_CANNOT_GROW)
        if note:
            request.note(note)


def _identity(environment: Mapping[str, str]) -> tuple[int, uuid.UUID, int]:
    """Return (fsid, UUID, creation time in nanoseconds) for a new volume.  Tests override them with SCOUTFS_MKFS_*."""
    fsid = secrets.randbits(64) or 1
    uuid_ = uuid.uuid4()
    created = time.time_ns() // 1000 * 1000  # whole microseconds
    try:
        if text := environment.get("SCOUTFS_MKFS_FSID"):
            fsid = int(text, 16)
        if text := environment.get("SCOUTFS_MKFS_UUID"):
            uuid_ = uuid.UUID(text)
        if text := environment.get("SCOUTFS_MKFS_TIME"):
            seconds, _, microseconds = text.partition(".")
            created = int(seconds) * 1_000_000_000 + int(microseconds.ljust(6, "0")) * 1000
    except ValueError as error:
        raise ScoutfsError(f"SCOUTFS_MKFS_*: {error}", errno.EINVAL) from error
    return fsid, uuid_, created


@contextmanager
def _devices(request: _Request, io: SystemIO) -> Iterator[tuple[Device, Device]]:
    """Open the devices, check their contents and yield (metadata, data).  A single device is yielded in both roles."""
    names = ("meta dev", "data dev") if len(request.paths) == 2 else ("device",)
    opened: list[Device] = []
    try:
        for name, path in zip(names, request.paths, strict=True):
            if opened and _is_same(path, request.paths[0]):
                text = "given for both metadata and data: give it only once for a volume on one device"
                raise ScoutfsError(f"{path}: {text}", errno.EINVAL)
            opened.append(_open(name, path, io))
            if not request.force:
                refuse_contents(opened[-1])
        yield opened[0], opened[-1]
    finally:
        for device in opened:
            device.close()


def _is_same(path: str, other: str) -> bool:
    """Return True if both paths name the same device or file, which could not be opened exclusively twice."""
    try:
        one, two = os.stat(path), os.stat(other)
    except OSError:
        return False
    return os.path.samestat(one, two) or (one.st_rdev != 0 and one.st_rdev == two.st_rdev)


def _open(name: str, path: str, io: SystemIO) -> Device:
    refuse_directory(path)
    try:
        return Device.open(path, writable=True, sharing=Sharing.EXCLUSIVE, io=io)
    except DeviceError as error:
        text = f"failed to open {name} '{path}': {os.strerror(error.errno)} ({error.errno})"
        if error.errno in (errno.EBUSY, errno.ENOTBLK):
            text += f": {str(error).removeprefix(f'{path}: ')}"
        if error.errno == errno.ENOENT and not path.startswith("/dev/"):
            text += f"\nhint: 'truncate -s 10G {path}' creates a sparse image file"
        raise ScoutfsError(text, error.errno) from error


def _split(device: Device, request: _Request) -> tuple[Device, Device]:
    """Return the metadata and data parts of a single device."""
    meta_size = request.metadata_size or single_device_split(device.size)
    if request.files:
        meta_size = max(_size_for(request.files), SINGLE_META_LEAST)
    if request.meta_limit:
        meta_size = min(meta_size, request.meta_limit)
    if meta_size >= device.size:
        text = f"{size_text(meta_size)} of metadata leaves no data on a device of {size_text(device.size)}"
        remedy = ": use a larger device, or give a lower --files" if request.files else ""
        raise ScoutfsError(f"{device.path}: {text}{remedy}", errno.EINVAL)
    return device.part(0, meta_size), device.part(meta_size, device.size - meta_size)


def _size_for(files: int) -> int:
    """Return the bytes of metadata for `files` files, rounded up to a size that a rescue tries first."""
    return -(-total_blocks_for(files) * LARGE_BLOCK_SIZE // SINGLE_ROUNDING) * SINGLE_ROUNDING


def _check_files(files: int, meta_size: int) -> None:
    """Raise ScoutfsError if `meta_size` bytes of metadata do not hold the number of --files."""
    if meta_size // LARGE_BLOCK_SIZE < total_blocks_for(files):
        text = f"{files:,} files need {size_text(_size_for(files))} of metadata, but there is {size_text(meta_size)}"
        raise ScoutfsError(f"{text}: provide more, or give a lower --files", errno.EINVAL)


def _usable_size(kind: str, size: int, limit: int, least: int, request: _Request) -> int:
    """Return how many bytes of a device to use, given the user's `limit`.  Raises ScoutfsError if that is too few."""
    if limit > size:
        request.note(
            f"Device size limit of {size_text(limit)} for {kind} device is greater than {size_text(size)} available,"
            " ignored."
        )
    elif limit and limit < size:
        request.note(f"Limiting use of {size_text(size)} {kind} device to {size_text(limit)}")
        size = limit
    size_min = KERNEL_SIZE_MIN if request.kernel_hosts else SIZE_MIN
    if size < size_min:
        text = f"{size_text(size)} too small for min {size_text(size_min)} {kind} device"
        if not request.allow_small:
            hint = "hint: -A allows smaller devices for tests, and a sparse file needs no space: truncate -s 64G FILE"
            if len(request.paths) == 1:
                needed = size_text(2 * SIZE_MIN)
                hint = f"hint: one device for both metadata and data needs at least {needed}\n{hint}"
            raise ScoutfsError(f"{text}\n{hint}", errno.EINVAL)
        print(f"{text}, allowing with -A", file=sys.stderr)
    if size < least:
        text = f"{size_text(size)} too small for any {kind} device, even with -A: the minimum is {least} bytes"
        raise ScoutfsError(text, errno.EINVAL)
    return size


def _check_zone(zone_blocks: int, data_blocks: int) -> None:
    """Raise ScoutfsError if --data-alloc-zone-blocks is out of range for the data device (spec 01 §3.3)."""
    if not zone_blocks:
        return
    if zone_blocks < _ZONE_BLOCKS_MIN:
        text = f"must be at least {_ZONE_BLOCKS_MIN} mount data allocation target blocks"
    elif zone_blocks < data_blocks // _ZONES_MAX:
        text = f"must be greater than {data_blocks // _ZONES_MAX} blocks which results in max {_ZONES_MAX} zones"
    elif zone_blocks > data_blocks:
        text = f"must be at most {data_blocks} total data device blocks"
    else:
        return
    raise ScoutfsError(f"setting data_alloc_zone_blocks to '{zone_blocks}' failed, {text}", errno.EINVAL)


def _remaining_signatures(meta: Device, data: Device) -> list[str]:
    """Return a warning for each signature of another format that `wipe_signatures` could not erase."""
    lines = []
    for device in (meta,) if data.path == meta.path else (meta, data):
        try:
            found = probe(device)
        except ScoutfsError:
            # The volume has already been created, so a failed probe is not an error.
            continue
        if kind := found.get("TYPE"):
            text = f"there is still a signature of {kind}; `wipefs -a -t {kind} {device.path}` removes it"
            lines.append(f"warning: {device.path}: {text}")
        if kind := found.get("PTTYPE"):
            lines.append(f"warning: {device.path}: there is still a partition table ({kind})")
    return lines


def _summary(new: NewVolume, meta: Device, data: Device) -> str:
    where = f" (from byte {data.start})" if data.start else ""
    files = f"  metadata holds:         about {files_in(usable_blocks(new.meta_blocks)):,} files"
    return "\n".join(
        (
            "Created scoutfs filesystem:",
            f"  meta device path:       {meta.path}",
            f"  data device path:       {data.path}{where}",
            f"  fsid:                   {new.fsid:x}",
            f"  uuid:                   {uuid.UUID(bytes=new.uuid)}",
            *([f"  label:                  {new.label}"] if new.label else []),
            f"  format version:         {new.fmt_vers}",
            *(["  intent log:             on"] if new.has_intent_log else []),
            f"  64 KiB metadata blocks: {_blocks(new.meta_blocks, LARGE_BLOCK_SIZE)}",
            f"  4 KiB data blocks:      {_blocks(new.data_blocks, SMALL_BLOCK_SIZE)}",
            *([] if new.has_kernel_hosts else [files]),  # the module has reserves of its own
            f"  quorum config version:  {new.quorum_config.version}",
            slot_lines(new.slots),
        )
    )


def _blocks(count: int, size: int) -> str:
    return f"{count} ({size_text(count * size)})"


def _as_json(new: NewVolume, meta: Device, data: Device) -> dict[str, Any]:
    devices = json_name("meta_device", meta.path) | json_name("data_device", data.path)
    return devices | {
        "data_start": data.start,
        "fsid": json_id(new.fsid),
        "uuid": str(uuid.UUID(bytes=new.uuid)),
        "label": new.label or None,
        "format_version": new.fmt_vers,
        "total_meta_blocks": new.meta_blocks,
        "total_data_blocks": new.data_blocks,
        "files": files_in(usable_blocks(new.meta_blocks)),
        "data_alloc_zone_blocks": new.zone_blocks,
        "fencing": RESERVATIONS if new.uses_reservations else DAEMON,
        "kernel_hosts": new.has_kernel_hosts,
        "intent_log": new.has_intent_log,
        "quorum_config_version": new.quorum_config.version,
        "slots": [{"slot": nr} | json_address(address) for nr, address in sorted(new.slots.items())],
    }


if __name__ == "__main__":
    sys.exit(main())
