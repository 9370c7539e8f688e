"""Writes of a repair in place, all of them small blocks, and the file that takes them back.

New blocks are on stable storage before.  The super block of the metadata device is written last: it makes the new trees
count.  A crash before that leaves trees and files as they were.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_BLKNO, QUORUM_MAX_SLOTS, SMALL_BLOCK_SIZE
from scoutfs.format.superblock import SuperBlock
from scoutfs.host.paths import sync_directory
from scoutfs.storage.device import Device
from scoutfs.storage.volume import SUPER_OFFSET

_FORMAT = "scoutfs-undo-1"
_ROLES = ("meta", "data")


@dataclass(frozen=True)
class Replacement:
    """Replacement of a small block.

    role: "meta" or "data"
    offset: byte offset on this device
    """

    role: str
    offset: int
    old: bytes
    new: bytes


def counted(super_block: SuperBlock) -> SuperBlock:
    """Return a super block with the next value of its write counter."""
    raw = super_block.raw.copy()
    raw.hdr = raw.hdr.copy()
    raw.hdr.seq = (raw.hdr.seq + 1) % 2**64
    return SuperBlock(raw)


def count_write(device: Device, super_block: SuperBlock) -> SuperBlock:
    """Raise the write counter in the super block durably, and return the new block; raises DeviceError.

    Call this before a write to free blocks: they may hold the trees or data that `take_back` would return to.
    """
    device.write(SUPER_OFFSET, block := counted(super_block).build(), durable=True)
    return SuperBlock.parse(block)


def commit(devices: Mapping[str, Device], writes: Sequence[Replacement], undo: Path | None) -> None:
    """Perform the writes in order; raises ScoutfsError.

    undo: new file for the old contents, None for no file
    """
    for device in devices.values():
        device.flush()
    if undo is not None:
        _save(undo, [*_witnesses(devices, writes), *writes])
    for write in writes:
        devices[write.role].write(write.offset, write.new, durable=True)


def read_undo(path: Path) -> list[Replacement]:
    """Return the writes that a file of `commit` records; raises ScoutfsError."""
    try:
        parsed = json.loads(path.read_text())
        if parsed["format"] != _FORMAT:
            raise ValueError
        writes = [_loaded(fields) for fields in parsed["writes"]]
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}", error.errno or 0) from error
    except (ValueError, KeyError, TypeError) as error:
        raise ScoutfsError(f"{path}: this is not an fsck undo file, or it is damaged") from error
    return writes


def take_back(devices: Mapping[str, Device], writes: Sequence[Replacement]) -> None:
    """Restore the old contents of all blocks; raises ScoutfsError.

    Refuses if a block has changed since: then a mount or a command may have overwritten blocks of the old trees.
    """
    for write in writes:
        device = devices[write.role]
        if device.read(write.offset, SMALL_BLOCK_SIZE) not in (write.old, write.new):
            text = f"the block at byte {write.offset} has changed since the repair, which can no longer be undone"
            raise ScoutfsError(f"{device.path}: {text}")
    for write in writes:
        if write.old != write.new:
            devices[write.role].write(write.offset, write.old, durable=True)


def _witnesses(devices: Mapping[str, Device], writes: Sequence[Replacement]) -> Iterator[Replacement]:
    """Yield the small blocks that stay as they are.  Servers and commands change one before they use free blocks."""
    places = {("meta", (QUORUM_BLKNO + slot) * SMALL_BLOCK_SIZE) for slot in range(QUORUM_MAX_SLOTS)}
    for role, offset in sorted({*places, ("data", SUPER_OFFSET)} - {(write.role, write.offset) for write in writes}):
        block = devices[role].read(offset, SMALL_BLOCK_SIZE)
        yield Replacement(role, offset, block, block)


def _save(path: Path, writes: Sequence[Replacement]) -> None:
    fields = [
        {"device": write.role, "offset": write.offset, "old": _text(write.old), "new": _text(write.new)}
        for write in writes
    ]
    try:
        with path.open("x") as file:
            json.dump({"format": _FORMAT, "writes": fields}, file)
            file.flush()
            os.fsync(file.fileno())
        sync_directory(path.parent)
    except OSError as error:
        raise ScoutfsError(f"{path}: {error.strerror}: nothing was changed", error.errno or 0) from error


def _loaded(fields: Any) -> Replacement:
    write = Replacement(
        fields["device"], int(fields["offset"]), base64.b64decode(fields["old"]), base64.b64decode(fields["new"])
    )
    if write.role not in _ROLES or {len(write.old), len(write.new)} != {SMALL_BLOCK_SIZE}:
        raise ValueError
    return write


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
