"""Identification of devices: their volume and their role (metadata or data), even if superblocks are lost.

An intact superblock records both the volume and the role.  Without a superblock, a metadata device can still be
recognized by its other blocks, each of which contains the fsid and its own block number.  A data device is identified
by its superblock, or by the sample of it in the metadata device's backup.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import chain, islice

from scoutfs.format.backup import START_BYTES, sample_of
from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    QUORUM_BLKNO,
    QUORUM_MAX_SLOTS,
    SMALL_BLOCK_SIZE,
    BlockError,
    Magic,
    verify_block,
)
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct
from scoutfs.storage.backup import Backup
from scoutfs.storage.creation import SINGLE_ROUNDING, WRITTEN_BLOCKS, single_device_split_max
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.overlay import Overlay
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.volume import (
    SUPER_OFFSET,
    VolumeError,
    check_same_volume,
    outdated_text,
    read_super_block,
    unproven_text,
)

_SEARCHED_BLOCKS = 1 << 14
"""Number of 64 KiB blocks to search for metadata before concluding that a device is not a metadata device."""
_MAGICS = frozenset(Magic)
_ReadSuper = Callable[[Device], SuperBlock | None]


class Proof(Enum):
    """Evidence that a device is the data device of a volume."""

    SUPER_BLOCK = auto()
    """The superblock, though possibly damaged, identifies the volume."""
    SAMPLE = auto()
    """The superblock is lost, but the block after the first MiB is distinctive, and matches the backup's sample."""
    SIZE = auto()
    """The superblock is zeroed, but the device has exactly the expected size and contains no metadata."""
    NONE = auto()


class DataDeviceOnly(VolumeError):
    """Only one device was given, and it is the data device of a two-device volume."""


@dataclass(frozen=True)
class Identity:
    """The devices of one volume, sorted by role.  `meta` is known to belong to the volume.

    data: None if only the metadata device of a two-device volume was given
    meta_super, data_super: the superblock of each device, or None unless it is intact
    proof: the evidence that `data` belongs to the volume
    backup: the metadata device's backup; None if there is no valid one, or if both superblocks are intact
    """

    fsid: int
    meta: Device
    meta_super: SuperBlock | None
    data: Device | None = None
    data_super: SuperBlock | None = None
    proof: Proof = Proof.NONE
    backup: Backup | None = None

    def restored(self) -> Identity:
        """Return the identity with a read-only view of `meta` in which the backup has replaced the lost blocks."""
        if self.backup is None:
            return self
        view = Overlay(self.meta, self.backup.lost_blocks(self.meta))
        return replace(self, meta=view, meta_super=self.meta_super or self.backup.super_block)

    @property
    def is_proven(self) -> bool:
        """True if the contents of `data` show that it belongs to the volume."""
        return self.proof in (Proof.SUPER_BLOCK, Proof.SAMPLE)

    @property
    def has_sampled_block(self) -> bool:
        """True if the block after the first MiB of `data` is as the backup expects it."""
        return self.data is not None and _sampled_block(self.data, self.backup) is not None

    @property
    def is_single(self) -> bool:
        """True if data and metadata share a single device."""
        return self.data is not None and self.data.start > 0

    @property
    def is_unproven(self) -> bool:
        """True if `data` might belong to another volume.  A matching size alone is not proof."""
        return self.data is not None and not self.is_single and not self.is_proven

    @property
    def outdated(self) -> str:
        """Error message if one device is an outdated copy, otherwise an empty string."""
        return self._compared(outdated_text)

    def check_generations(self) -> None:
        """Raise VolumeError if either device might be an outdated copy."""
        text = self._compared(unproven_text)
        if text:
            raise VolumeError(text)

    def _compared(self, compare: Callable[[Device, SuperBlock, Device, SuperBlock], str]) -> str:
        found = self.restored()
        if found.meta_super is None or self.data is None or self.data_super is None:
            return ""
        return compare(found.meta, found.meta_super, self.data, self.data_super)


def intact_super_block(device: Device) -> SuperBlock | None:
    """Return the superblock of a device, None if it is damaged or missing.

    Raises DeviceError, and VolumeError for an unknown format version.
    """
    if not device.reaches(SUPER_OFFSET + SMALL_BLOCK_SIZE):
        return None
    try:
        return SuperBlock.parse(read_whole(device))
    except BlockError as error:
        return read_super_block(device) if error.field == "fmt_vers" else None


def identify(devices: Sequence[Device], read_super: _ReadSuper = intact_super_block) -> Identity:
    """Determine the volume and the roles of one or two devices, given in any order.  Writes nothing.

    Raises VolumeError if there is no metadata device, or if there is any sign that the devices do not belong together.
    Errors from `read_super` propagate.
    """
    if len(devices) == 1:
        return _of_one(devices[0], read_super)
    first, second = devices
    if first.is_same_as(second):
        text = f"this is the same device as {first.path}: give a volume on one device only once"
        raise VolumeError(f"{second.path}: {text}")
    found = [(device, read_super(device)) for device in devices]
    by_rank = sorted(found, key=lambda each: _rank(*each))
    meta, meta_super = by_rank[0]
    data, data_super = by_rank[1]
    if meta_super is not None and data_super is not None:
        check_same_volume(meta, meta_super, data, data_super)
        if meta_super.is_meta == data_super.is_meta:
            role = "metadata" if data_super.is_meta else "data"
            text = f"this is a {role} device, and so is {meta.path}: give one device of each kind"
            raise VolumeError(f"{data.path}: {text}")
    fsid = _fsid(meta, meta_super)
    if data_super is not None and data_super.fsid != fsid:
        text = f"its metadata has the fsid {fsid:#x}, but {data.path} has {data_super.fsid:#x}"
        raise VolumeError(f"{meta.path}: {text}: the two devices belong to different volumes")
    pair = _of_pair(fsid, meta, meta_super, data, data_super)
    if data_super is None and _has_data_part(pair, read_super):
        raise VolumeError(f"{meta.path}: this volume is on one device: omit {data.path}")
    return pair


def metadata_fsid(device: Device) -> int | None:
    """Return the most common fsid among the metadata blocks that mkfs writes, or None if none of them is intact.

    Other blocks are ignored, because they may be left over from an earlier volume on the device.
    """
    places = [(QUORUM_BLKNO + slot, SMALL_BLOCK_SIZE) for slot in range(QUORUM_MAX_SLOTS)]
    places += [(blkno, LARGE_BLOCK_SIZE) for blkno in WRITTEN_BLOCKS]
    found = Counter(_verified_fsid(device, *place) for place in places)
    return next((fsid for fsid, _ in found.most_common() if fsid is not None), None)


def _rank(device: Device, super_block: SuperBlock | None) -> int:
    """Rank a device from 0 (certainly a metadata device) to 3 (certainly a data device)."""
    if super_block is not None:
        return 0 if super_block.is_meta else 3
    return 1 if metadata_fsid(device) is not None else 2


def _has_data_part(pair: Identity, read_super: _ReadSuper) -> bool:
    """Return True if the metadata device of a supposed pair also holds the data of its volume."""
    if pair.backup is None:
        return _of_one(pair.meta, read_super).data_super is not None
    # Without a superblock, `_of_one` reads a device that has no data part nearly to its end.
    split = pair.backup.super_block.total_meta_blocks * LARGE_BLOCK_SIZE
    found = read_super(pair.meta.part(split)) if pair.meta.reaches(split) else None
    return found is not None and found.fsid == pair.fsid


def _of_one(device: Device, read_super: _ReadSuper) -> Identity:
    meta_super = read_super(device)
    if meta_super is not None and not meta_super.is_meta:
        text = "this is the data device of a volume on two devices: give its metadata device as well"
        raise DataDeviceOnly(f"{device.path}: {text}")
    fsid = _fsid(device, meta_super)
    backup = None if meta_super is not None else Backup.find(device, fsid, skips_unreadable=True)
    known = meta_super if backup is None else backup.super_block
    for blocks in _splits(device, meta_super, backup):
        split = blocks * LARGE_BLOCK_SIZE
        if not device.reaches(split + SUPER_OFFSET + SMALL_BLOCK_SIZE):
            continue
        data = device.part(split)
        raw = SuperBlockStruct.parse(_read(data, SUPER_OFFSET, SMALL_BLOCK_SIZE))
        is_expected = known is not None and blocks == known.total_meta_blocks
        if not is_expected and (raw.hdr.magic, raw.hdr.fsid, raw.total_meta_blocks) != (Magic.SUPER, fsid, blocks):
            continue
        found = _of_pair(fsid, device.part(0, split), meta_super, data, read_super(data))
        fits = found.data_super is None and known is not None and _has_size_of_data(data, known)
        if fits or found.proof is not Proof.NONE:
            return found
    return Identity(fsid, device, meta_super, backup=backup)


def _of_pair(
    fsid: int, meta: Device, meta_super: SuperBlock | None, data: Device, data_super: SuperBlock | None
) -> Identity:
    backup = None if meta_super and data_super else Backup.find(meta, fsid, skips_unreadable=True)
    known = meta_super or (None if backup is None else backup.super_block)
    return Identity(fsid, meta, meta_super, data, data_super, _proof(data, data_super, fsid, known, backup), backup)


def _splits(device: Device, meta_super: SuperBlock | None, backup: Backup | None) -> Iterator[int]:
    """Yield candidates for the size of a single device's metadata part, in 64 KiB blocks, the most likely first.

    Users can forge superblocks and backups in the data part, so each search goes upward from the start.

    backup: a backup anywhere on the device
    """
    if meta_super is not None:
        yield meta_super.total_meta_blocks
        return
    last = single_device_split_max(device.size)
    if backup is not None:
        last = min(last, backup.super_block.total_meta_blocks * LARGE_BLOCK_SIZE)
    usual = device.blocks_with_data(SINGLE_ROUNDING, 1, last // SINGLE_ROUNDING + 1)
    others = device.blocks_with_data(LARGE_BLOCK_SIZE, META_START_BLKNO, backup.blocks.start if backup else None)
    offsets = (number * SINGLE_ROUNDING + SUPER_OFFSET for number in usual)
    for offset in chain(offsets, (blkno * LARGE_BLOCK_SIZE for blkno in others)):
        if _magic(_read(device, offset, SMALL_BLOCK_SIZE)) == Magic.SUPER:
            yield (offset - SUPER_OFFSET) // LARGE_BLOCK_SIZE
    if backup is not None:
        yield backup.super_block.total_meta_blocks


def _fsid(meta: Device, super_block: SuperBlock | None) -> int:
    """Return the fsid of a metadata device; raises VolumeError if it has no metadata."""
    if super_block is not None:
        return super_block.fsid
    if not meta.reaches(SUPER_OFFSET + SMALL_BLOCK_SIZE):
        raise VolumeError(f"{meta.path}: not a ScoutFS volume: it has only {meta.size} bytes")
    fsid = metadata_fsid(meta)
    if fsid is None:
        fsid = _first_fsid(meta, islice(meta.blocks_with_data(LARGE_BLOCK_SIZE, META_START_BLKNO), _SEARCHED_BLOCKS))
    if fsid is None:
        text = f"there is no ScoutFS superblock at byte {SUPER_OFFSET}, and no metadata"
        advice = "check the device name; if this is the data device, give the metadata device as well"
        raise VolumeError(f"{meta.path}: not a ScoutFS volume: {text}: {advice}")
    return fsid


def _first_fsid(device: Device, blknos: Iterable[int]) -> int | None:
    found = (_verified_fsid(device, blkno, LARGE_BLOCK_SIZE) for blkno in blknos)
    return next((fsid for fsid in found if fsid is not None), None)


def _proof(
    data: Device, data_super: SuperBlock | None, fsid: int, meta_super: SuperBlock | None, backup: Backup | None
) -> Proof:
    if data_super is not None:
        return Proof.SUPER_BLOCK if data_super.fsid == fsid and not data_super.is_meta else Proof.NONE
    block = _read(data, SUPER_OFFSET, SMALL_BLOCK_SIZE)
    of_metadata = metadata_fsid(data)
    raw = SuperBlockStruct.parse(block)
    is_named = raw.hdr.fsid == fsid or (meta_super is not None and any(raw.uuid) and raw.uuid == meta_super.uuid)
    if is_named and of_metadata != fsid:
        return Proof.SUPER_BLOCK
    if len(set(_sampled_block(data, backup) or b"")) > 1 and of_metadata is None:
        return Proof.SAMPLE
    fits = meta_super is not None and _has_size_of_data(data, meta_super)
    return Proof.SIZE if fits and not any(block) and of_metadata is None else Proof.NONE


def _sampled_block(data: Device, backup: Backup | None) -> bytes | None:
    """Return the block after the first MiB of `data` if it matches the backup's sample, otherwise None."""
    if backup is None:
        return None
    block = _read(data, START_BYTES, SMALL_BLOCK_SIZE)
    return block if sample_of(block) == backup.page.sample else None


def _has_size_of_data(data: Device, super_block: SuperBlock) -> bool:
    return data.size // SMALL_BLOCK_SIZE == super_block.total_data_blocks


def _verified_fsid(device: Device, blkno: int, size: int) -> int | None:
    """Return the fsid in block `blkno` of `size` bytes, or None if the block is corrupt or misplaced."""
    block = _read(device, blkno * size, SMALL_BLOCK_SIZE)
    if _magic(block) not in _MAGICS:
        return None
    if size > SMALL_BLOCK_SIZE:
        block = _read(device, blkno * size, size)
    try:
        return int(verify_block("", block, size, Magic(_magic(block)), blkno=blkno).fsid)
    except BlockError, ValueError:
        return None


def _magic(block: bytes) -> int:
    return int.from_bytes(block[4:8], "little")


def _read(device: Device, offset: int, length: int) -> bytes:
    """Read from a device.  On an error, return 0xff bytes, so that the block looks neither valid nor erased."""
    try:
        return device.read(offset, length)
    except DeviceError:
        return b"\xff" * length
