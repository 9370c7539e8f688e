"""`scoutfs prepare-empty-data-device`: replace the data device of an unmounted volume (spec 01 §8.4)."""

import argparse
import errno
import secrets
import uuid
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import DATA_START_BLKNO, LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, build, seal
from scoutfs.format.generation import GENERATION_TAG_BITS
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct, SuperFlag
from scoutfs.host.sizes import size_text
from scoutfs.repair.transaction import counted
from scoutfs.storage import Device, SystemIO
from scoutfs.storage.identity import intact_super_block, metadata_fsid
from scoutfs.storage.labels import read_label, write_label
from scoutfs.storage.reservations.reservation_rules import Reserved
from scoutfs.storage.reservations.reservations import FenceRecords, is_image, require_reservations
from scoutfs.storage.super_writes import write_super_block
from scoutfs.storage.volume import SUPER_OFFSET, unproven_text
from scoutfs.tools.offline.contents import has_super_block, identify_for_writing, refuse_signatures
from scoutfs.tools.offline.fencing_method import try_reservations
from scoutfs.tools.offline.live_mounts import refuse_mounted
from scoutfs.tools.offline.super_blocks import (
    IsDead,
    check_unused,
    data_part,
    open_device,
    read_meta_super,
    run_offline_command,
)
from scoutfs.tools.parser import CommandParser

_COMMAND = "prepare-empty-data-device"

_DESCRIPTION = """\
Replace the data device of a volume with a new one.  This keeps all names and attributes.  No file may have
data on the old device: archive and release the files first.  No host may have the volume mounted.  The new
device must be at least as large as the old one.

A device of another volume, another filesystem or a partition table is never overwritten.
The old device does not change, but nodes refuse it from then on."""

_EPILOG = f"""\
examples:
  scoutfs {_COMMAND} --check /dev/meta
  scoutfs {_COMMAND} /dev/meta /dev/new"""

_ERRORS_FOUND = "Errors were found that must be addressed before a new empty data device could be prepared and used."

_KEPT = ("id", "uuid", "seq", "total_meta_blocks", "total_data_blocks")
"""Superblock fields that are copied to the new device.  All others but the header, version and flags are zeroed."""


def main(argv: Sequence[str] | None = None, *, io: SystemIO | None = None, is_dead: IsDead | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process."""
    return run_offline_command(_COMMAND, argv, _parse, _prepare_or_check, io, is_dead)


def _prepare_or_check(request: argparse.Namespace, io: SystemIO, is_dead: IsDead) -> None:
    try:
        _prepare(request, io, is_dead)
    except ScoutfsError:
        if request.check:
            print(_ERRORS_FOUND)
        raise


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = CommandParser(f"scoutfs {_COMMAND}", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_usage()
    parser.add_argument("meta", metavar="META-DEVICE", help="metadata device of the volume")
    parser.add_argument("data", metavar="NEW-DATA-DEVICE", nargs="?", help="the new device; optional with --check")
    parser.add_argument("-c", "--check", action="store_true", help="check everything, but change nothing")
    text = "accept an earlier data device of this volume, or remains of a damaged volume"
    parser.add_argument("-f", "--force", action="store_true", help=text)
    request = parser.parse(arguments)
    if request.data is None and not request.check:
        parser.error("no data device argument given")
    return request


def _prepare(request: argparse.Namespace, io: SystemIO, is_dead: IsDead) -> None:
    """Run the safety checks, write the new device's superblock, and print a summary.  Raises ScoutfsError."""
    with open_device(request.meta, "meta", io, read_only=request.check) as meta:
        super_block = read_meta_super(meta)
        identify_for_writing([meta])
        check_unused(meta, super_block, "determine if the data device is empty.", is_dead)
        used = super_block.total_data_blocks - DATA_START_BLKNO - super_block.raw.data_alloc.total_len
        if used:
            text = f"shows {used} ({size_text(used * SMALL_BLOCK_SIZE)}) data blocks used by files"
            what_to_do = "They must be removed, truncated, or released before a new empty data device can be used."
            raise ScoutfsError(f"Data block allocator metadata {text}.  {what_to_do}", errno.EINVAL)
        if request.data is not None:
            if data_part(meta, super_block) is not None:
                raise ScoutfsError(f"{meta.path}: the volume is on one device, whose data part cannot be replaced")
            with open_device(request.data, "data", io, read_only=request.check) as data:
                _check_new(meta, data, super_block, request)
                if super_block.uses_reservations and not is_image(meta):
                    _prepare_fencing(meta, data, super_block.fsid)
                if not request.check:
                    write_label(data, super_block.fsid, read_label(meta, super_block.fsid))
                    data.write(SUPER_OFFSET, _data_super(super_block), durable=True)
                    _outdate_old_device(meta, data, super_block)
                    print(_summary(meta, data, super_block))
    if request.check:
        print("All checks passed.")


def _outdate_old_device(meta: Device, data: Device, super_block: SuperBlock) -> None:
    """Advance the generation of the volume and its new device, so that nodes refuse the old one.

    That takes two steps, because a crash can have left the old device one step ahead (spec 07 §2.1).
    """
    tag = secrets.randbits(GENERATION_TAG_BITS)
    for _ in range(2):
        super_block = counted(super_block)
        super_block.raw.id = super_block.generation.next(tag).id
        data.write(SUPER_OFFSET, _data_super(super_block), durable=True)
        write_super_block(meta, super_block.build())


def _prepare_fencing(meta: Device, data: Device, fsid: int) -> None:
    """Carry earlier fences over to the new device, or raise ScoutfsError if it cannot fence a host.

    If it was opened read-only, only its type is checked.
    """
    remedy = "use another device, or run 'scoutfs change-fencing daemon DEVICES' first"
    (unit,) = require_reservations([data], remedy)
    if data.visitor is None:
        return
    refuse_mounted([meta, data], f"restart them, and remove the keys with {unit.vocabulary().clear}")
    if obstacle := try_reservations([data]):
        raise ScoutfsError(f"the volume is fenced by persistent reservations: {obstacle}: {remedy}", errno.EOPNOTSUPP)
    if data.visitor.stays_reserved or (meta.visitor and meta.visitor.unit.read().reserved is Reserved.FOR_REGISTRANTS):
        FenceRecords(data, fsid).inherit_fences()


def _check_new(meta: Device, data: Device, super_block: SuperBlock, request: argparse.Namespace) -> None:
    """Raise ScoutfsError if the new device is too small, or has contents that must not be overwritten."""
    total = super_block.total_data_blocks
    if not data.reaches(total * SMALL_BLOCK_SIZE):
        blocks = f"{data.size // SMALL_BLOCK_SIZE} blocks of 4 KiB"
        needed = f"{total} ({size_text(total * SMALL_BLOCK_SIZE)}) blocks"
        text = f"new data device {data.path} of size {size_text(data.size)} has {blocks}, it needs at least {needed}."
        raise ScoutfsError(text, errno.EINVAL)
    refuse_signatures(data)
    found = intact_super_block(data)
    if found is not None and (found.is_meta or (found.fsid, found.uuid) != (super_block.fsid, super_block.uuid)):
        role = "metadata" if found.is_meta else "data"
        text = f"this is the {role} device of the volume {uuid.UUID(bytes=found.uuid)}: check the device name"
        erase = f"dd if=/dev/zero of={data.path} bs=128K count=1 conv=notrunc"
        raise ScoutfsError(f"{data.path}: {text}; if it is not needed any more, '{erase}' releases it", errno.EINVAL)
    # An outdated copy of this volume's data device may be reused, so the following check exempts it.
    if (
        found is not None
        and found.generation.lead(super_block.generation) >= 0
        and (text := unproven_text(meta, super_block, data, found))
    ):
        raise ScoutfsError(text, errno.EINVAL)
    if not request.force and (has_super_block(data) or metadata_fsid(data) is not None):
        text = "appears to contain an existing ScoutFS superblock or metadata: if these are not needed any more, use -f"
        raise ScoutfsError(f"{data.path}: {text}", errno.EINVAL)


def _data_super(super_block: SuperBlock) -> bytes:
    """Build the new data device's superblock from that of the metadata device."""
    raw = super_block.raw
    empty = SuperBlockStruct.parse(bytes(SMALL_BLOCK_SIZE))
    kept = {name: raw[name] for name in _KEPT}
    header = {**raw.hdr, "seq": 1}
    flags = raw.flags & ~int(SuperFlag.IS_META_BDEV)
    fields = {**empty, **kept, "hdr": header, "fmt_vers": super_block.fmt_vers, "flags": flags}
    return seal(build(SuperBlockStruct, fields, "superblock"), SMALL_BLOCK_SIZE)


def _summary(meta: Device, data: Device, super_block: SuperBlock) -> str:
    meta_blocks = super_block.total_meta_blocks
    data_blocks = super_block.total_data_blocks
    return "\n".join(
        (
            "Successfully initialized empty data device for scoutfs filesystem:",
            f"  meta device path:       {meta.path}",
            f"  data device path:       {data.path}",
            f"  fsid:                   {super_block.fsid:x}",
            f"  uuid:                   {uuid.UUID(bytes=super_block.uuid)}",
            f"  format version:         {super_block.fmt_vers}",
            f"  64 KiB metadata blocks: {meta_blocks} ({size_text(meta_blocks * LARGE_BLOCK_SIZE)})",
            f"  4 KiB data blocks:      {data_blocks} ({size_text(data_blocks * SMALL_BLOCK_SIZE)})",
        )
    )
