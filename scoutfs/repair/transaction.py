"""The in-place writes that commit a repair, all of them 4 KiB blocks, and the undo file that reverts them.

The new trees are flushed to stable storage first.  The metadata device's superblock is written last, and is the commit
point: a crash before that leaves all trees and files as they were.
"""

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
from scoutfs.storage.super_writes import read_whole, replace_super
from scoutfs.storage.volume import SUPER_OFFSET

_FORMAT = "scoutfs-undo-1"
_ROLES = ("meta", "data")


@dataclass(frozen=True)
class Replacement:
    """An in-place write of one 4 KiB block, with its old and new contents.

    role: "meta" or "data"
    offset: byte offset on this device
    """

    role: str
    offset: int
    old: bytes
    new: bytes


def counted(super_block: SuperBlock) -> SuperBlock:
    """Return a copy of a superblock with its write counter incremented."""
    raw = super_block.raw.copy()
    raw.hdr = raw.hdr.copy()
    raw.hdr.seq = (raw.hdr.seq + 1) % 2**64
    return SuperBlock(raw)


def count_write(device: Device, super_block: SuperBlock) -> SuperBlock:
    """Durably increment the superblock's write counter, and return the new superblock.  Raises DeviceError.

    Call this before writing to free blocks.  They may hold trees or data that undoing an earlier repair would restore,
    and the changed counter makes `take_back` refuse to do that.
    """
    block = counted(super_block).build()
    replace_super(device, block)
    return SuperBlock.parse(block)


def commit(devices: Mapping[str, Device], writes: Sequence[Replacement], undo: Path | None) -> None:
    """Flush the devices, and then make each write durable in order.  Raises ScoutfsError.

    undo: path of the undo file to create before the first write, or None
    """
    for device in devices.values():
        device.flush()
    if undo is not None:
        _save(undo, [*_witnesses(devices, writes), *writes])
    for write in writes:
        _write(devices[write.role], write.offset, write.new)


def read_undo(path: Path) -> list[Replacement]:
    """Return the writes recorded in an undo file that `commit` created.  Raises ScoutfsError."""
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
    """Undo a repair by restoring the old contents of the blocks that it overwrote.  Raises ScoutfsError.

    Refuses if any recorded block has changed since, because a node or a tool may then have overwritten the old trees.
    """
    for write in writes:
        device = devices[write.role]
        if read_block(device, write.offset) not in (write.old, write.new):
            text = f"the block at byte {write.offset} has changed since the repair, which can no longer be undone"
            raise ScoutfsError(f"{device.path}: {text}")
    for write in writes:
        if write.old != write.new:
            _write(devices[write.role], write.offset, write.old)


def read_block(device: Device, offset: int) -> bytes:
    """Return the current contents of a block for a `Replacement`.  Raises DeviceError."""
    return read_whole(device) if offset == SUPER_OFFSET else device.read(offset, SMALL_BLOCK_SIZE)


def _write(device: Device, offset: int, block: bytes) -> None:
    if offset == SUPER_OFFSET:
        replace_super(device, block)
    else:
        device.write(offset, block, durable=True)


def _witnesses(devices: Mapping[str, Device], writes: Sequence[Replacement]) -> Iterator[Replacement]:
    """Yield no-op writes for the quorum blocks and the data superblock, unless the repair already writes them.

    The undo file then records these blocks, so that `take_back` notices if they change.  A server or tool always
    changes a superblock or a quorum block before it uses any free blocks.
    """
    places = {("meta", (QUORUM_BLKNO + slot) * SMALL_BLOCK_SIZE) for slot in range(QUORUM_MAX_SLOTS)}
    for role, offset in sorted({*places, ("data", SUPER_OFFSET)} - {(write.role, write.offset) for write in writes}):
        block = read_block(devices[role], offset)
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
