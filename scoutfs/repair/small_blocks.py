"""Repair of the quorum blocks, the label and both superblocks, which hold no user data and are rewritten in place."""

from collections.abc import Mapping
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE, SUPER_BLKNO, Magic
from scoutfs.format.label import build_label
from scoutfs.format.quorum import QuorumBlock
from scoutfs.format.superblock import (
    EXTENSION_FLAGS,
    FORMAT_VERSION_MAX,
    FORMAT_VERSION_MIN,
    SuperBlock,
    SuperBlockStruct,
    SuperFlag,
)
from scoutfs.fsck import quorum, superblock
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.quorum.leaders import with_nodes_ended
from scoutfs.repair.transaction import Replacement, counted, read_block
from scoutfs.storage.device import Device
from scoutfs.storage.labels import LABEL_OFFSET, read_label
from scoutfs.storage.overlay import Overlay
from scoutfs.storage.volume import QUORUM_OFFSET, SUPER_OFFSET, read_quorum_block

_ZONE_OPTION = 1
_FIXED = ("id", "uuid", "total_meta_blocks", "total_data_blocks", "qconf")


def new_quorum_blocks(meta: Device, super_block: SuperBlock) -> dict[int, bytes]:
    """Return {byte offset: new contents} for the quorum blocks that must change.  All nodes must be stopped.

    Corrupt blocks are reset as if their slots had never been used.  In intact blocks, the members are marked as
    stopped.
    """
    report = Report()
    quorum.check_blocks(meta, super_block.fsid, super_block.quorum_config, report)
    damaged = {finding.where for finding in report.findings() if finding.kind is not Kind.QUORUM_SLOT_USED}
    blocks = {}
    for slot in range(QUORUM_MAX_SLOTS):
        old = None if f"quorum slot {slot}" in damaged else read_quorum_block(meta, super_block.fsid, slot)
        new = QuorumBlock(super_block.fsid, slot) if old is None else with_nodes_ended(old)
        if new != old:
            blocks[QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE] = new.build()
    return blocks


def lost_labels(meta: Device, data: Device, fsid: int) -> list[Replacement]:
    """Return the write that restores the label on one device from the other, if that is needed."""
    devices = {"meta": meta, "data": data}
    labels = {role: read_label(device, fsid) for role, device in devices.items()}
    label = labels["data"] or labels["meta"]
    return [
        Replacement(role, LABEL_OFFSET, read_block(device, LABEL_OFFSET), build_label(label, fsid))
        for role, device in devices.items()
        if label and not labels[role]
    ]


def new_super_block(old: SuperBlock, report: Report, fields: Mapping[str, Any]) -> SuperBlock:
    """Return the repaired superblock for the metadata device, with its write counter incremented.

    report: the findings of the check; errors that they report in superblock fields are corrected
    fields: new values for other fields
    """
    raw = counted(old).raw
    raw.flags = int(raw.flags & EXTENSION_FLAGS | SuperFlag.IS_META_BDEV)
    for finding in report.findings():
        if finding.kind is Kind.INODE_COUNT:
            raw.inode_count = (raw.inode_count + finding.details["found"] - finding.details["stored"]) % 2**64
        elif finding.kind is Kind.NEXT_INO_LOW:
            raw.next_ino = finding.details["ino"] + 1
        elif finding.kind is Kind.VOLUME_OPTION and finding.details["option"] == "data_alloc_zone_blocks":
            raw.volopt = old.raw.volopt.copy()
            raw.volopt.update({"set_bits": raw.volopt.set_bits & ~_ZONE_OPTION, "data_alloc_zone_blocks": 0})
    raw.update(fields)
    return SuperBlock(raw)


def possible_super_blocks(meta: Device, data: Device) -> list[SuperBlock]:
    """Return candidates for the original contents of the metadata device's corrupt superblock.

    Often only a few bytes are wrong.  Fields that rarely change can be taken from the data device's superblock.
    """
    raw = SuperBlockStruct.parse(meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE))
    if not raw.fs_root.ref.blkno:
        return []
    raw.hdr.magic = int(Magic.SUPER)
    raw.hdr.blkno = SUPER_BLKNO
    possible = [SuperBlock(raw)]
    try:
        other = superblock.read(data, Report())
    except ScoutfsError:
        other = None
    if other is not None:
        # The data device may have an earlier version than the items.  Later versions come first, so they win a tie.
        for version in range(FORMAT_VERSION_MAX, other.fmt_vers - 1, -1):
            fixed = raw.copy()
            fixed.hdr = raw.hdr.copy()
            fixed.hdr.fsid = other.fsid
            fixed.update({name: other.raw[name] for name in _FIXED})
            # The data device never has the VERSION_BITS, so keep our field, with those bits, if its version is intact.
            if SuperBlock(raw).fmt_vers != version:
                fixed.fmt_vers = version
            possible.append(SuperBlock(fixed))
    for each in possible:
        each.raw.update(impossible_totals(meta, data, each) | possible_totals(meta, data, each))
    return [each for each in possible if FORMAT_VERSION_MIN <= each.fmt_vers <= FORMAT_VERSION_MAX]


def possible_totals(meta: Device, data: Device, super_block: SuperBlock) -> dict[str, int]:
    """Return {field: corrected value} for the superblock's block counts that do not fit the devices.

    The corrected values come from the data device's superblock.

    A count is omitted if the data device's value does not fit either.  The device is then probably truncated, and
    shrinking the volume would lose whatever is on the missing part.
    """
    wrong = impossible_totals(meta, data, super_block)
    try:
        other = superblock.read(data, Report()) if wrong else None
    except ScoutfsError:
        other = None
    if other is None:
        return {}
    return {field: other.raw[field] for field in wrong.keys() - impossible_totals(meta, data, other).keys()}


def impossible_totals(meta: Device, data: Device, super_block: SuperBlock) -> dict[str, int]:
    """Return {field: actual device size in blocks} for the superblock's block counts that do not fit the devices."""
    report = Report()
    superblock.check_totals(super_block, "", meta, data, report)
    sizes = {
        "total_meta_blocks": meta.size // LARGE_BLOCK_SIZE,
        "total_data_blocks": data.size // SMALL_BLOCK_SIZE,
    }
    return {str(finding.details["field"]): sizes[str(finding.details["field"])] for finding in report.findings()}


def new_data_super_block(meta: Device, data: Device, new: SuperBlock) -> bytes | None:
    """Return a superblock for the data device that matches `new`, or None if the existing one already does."""
    report = Report()
    found = superblock.read(data, report)
    if found is not None:
        superblock.check(data, found, is_meta=False, report=report)
        superblock.check_pair(Overlay(meta, {SUPER_OFFSET: new.build()}), new, found, "", report)
        superblock.check_totals(found, "", meta, data, report)
    if not report.counts:
        return None
    raw = new.raw.copy()
    raw.flags = int(raw.flags & SuperFlag.RESERVATIONS)
    raw.fmt_vers = new.fmt_vers
    return SuperBlock(raw).build()
