"""Checks of the superblocks of both devices (spec 01 §3.3, §9)."""

import uuid as _uuid

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import (
    DATA_START_BLKNO,
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    SMALL_BLOCK_SIZE,
    BlockError,
)
from scoutfs.format.superblock import EXTENSION_FLAGS, SuperBlock, SuperBlockStruct, SuperFlag
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.storage.device import Device
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.volume import SUPER_OFFSET, is_earlier_metadata

_COUNTER_MAX = 1 << 63
_ZONE_BLOCKS_MIN = 1 << 20
_ZONE_OPTION = 1


def read(device: Device, report: Report) -> SuperBlock | None:
    """Read the superblock of `device`. If it is corrupt, report that and return None.

    Raises ScoutfsError if its format version is not supported.
    """
    raw = read_whole(device)
    try:
        return SuperBlock.parse(raw, "superblock")
    except BlockError as error:
        if error.field == "fmt_vers":
            raise ScoutfsError(f"{device.path}: {error}: this release does not support that format version") from error
        problem = str(error).removeprefix("superblock: ") if any(raw) else "it contains only zeros"
        report.add(Kind.SUPER_DAMAGED, device.path, problem=problem)
        return None


def check(device: Device, super_block: SuperBlock, *, is_meta: bool, report: Report) -> None:
    """Check that a superblock's flags match the role of its device, and that its unused bytes are zero."""
    raw = super_block.raw
    where = f"superblock of {device.path}"
    if raw.flags & ~EXTENSION_FLAGS != (SuperFlag.IS_META_BDEV if is_meta else 0):
        report.add(Kind.SUPER_ROLE, where, flags=raw.flags, role="metadata" if is_meta else "data")
    tail = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)[SuperBlockStruct.sizeof() :]
    if any(tail):
        report.add(Kind.SUPER_RESERVED, where, field="the rest of the block")


def check_totals(super_block: SuperBlock, where: str, meta: Device, data: Device | None, report: Report) -> None:
    """Check that the block counts of a superblock fit the devices."""
    sizes = [("total_meta_blocks", super_block.total_meta_blocks, meta.size // LARGE_BLOCK_SIZE, META_START_BLKNO)]
    if data is not None:
        blocks = data.size // SMALL_BLOCK_SIZE
        sizes.append(("total_data_blocks", super_block.total_data_blocks, blocks, DATA_START_BLKNO))
    for field, total, limit, least in sizes:
        if not least < total <= limit:
            report.add(Kind.SUPER_TOTAL, where, field=field, total=total, limit=f"{least + 1} to {limit}")


def check_pair(device: Device, meta: SuperBlock, data: SuperBlock, where: str, report: Report) -> None:
    """Check that the superblocks `meta` and `data` belong together. `device` is the metadata device."""
    for field, stored, expected in (
        ("uuid", str(_uuid.UUID(bytes=data.uuid)), str(_uuid.UUID(bytes=meta.uuid))),
        ("fsid", f"{data.fsid:016x}", f"{meta.fsid:016x}"),
        ("fmt_vers", str(data.fmt_vers), str(meta.fmt_vers)),
    ):
        if stored != expected:
            report.add(Kind.SUPER_MISMATCH, where, field=field, stored=stored, expected=expected)
    if data.generation.lead(meta.generation) < 0:
        report.add(Kind.DATA_OUTDATED, where, stored=str(data.generation), expected=str(meta.generation))
    elif is_earlier_metadata(device, meta, data):
        report.add(Kind.META_OUTDATED, where, stored=str(data.generation), expected=str(meta.generation))


def check_counters(super_block: SuperBlock, report: Report) -> None:
    """Check that the superblock's `seq` and `next_ino` counters are nowhere near overflowing."""
    for field in ("seq", "next_ino"):
        if super_block.raw[field] >= _COUNTER_MAX:
            report.add(Kind.SUPER_COUNTER, "superblock", field=field, value=super_block.raw[field])


def check_options(super_block: SuperBlock, report: Report) -> None:
    """Check the volume options."""
    options = super_block.raw.volopt
    zone_blocks = options.data_alloc_zone_blocks
    total = super_block.total_data_blocks
    where = "superblock"
    name = "data_alloc_zone_blocks"
    if options.set_bits & ~_ZONE_OPTION or any(options.future_expansion):
        report.add(Kind.VOLUME_OPTION, where, option="of a newer release", problem="it is set")
    if options.set_bits & _ZONE_OPTION:
        # The zones need not cover the whole device, because it may have grown (spec 01 §3.3).
        if not _ZONE_BLOCKS_MIN <= zone_blocks <= total:
            report.add(Kind.VOLUME_OPTION, where, option=name, problem=f"{zone_blocks} is out of range")
    elif zone_blocks:
        report.add(Kind.VOLUME_OPTION, where, option=name, problem=f"its value is {zone_blocks}, but it is not set")
