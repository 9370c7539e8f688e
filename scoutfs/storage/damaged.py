"""Read-only access to volumes whose devices are missing, truncated, or overwritten at the start."""

import errno
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property
from typing import Any

from construct import Container

from scoutfs.errors import ScoutfsError
from scoutfs.format.backup import SAMPLED_BLKNO
from scoutfs.format.block import DATA_START_BLKNO, LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE, SUPER_BLKNO, BlockError, Magic
from scoutfs.format.superblock import EXTENSION_FLAGS, FORMAT_VERSION_MAX, SuperBlock, SuperBlockStruct, SuperFlag
from scoutfs.storage.claims import Sharing
from scoutfs.storage.device import RESCAN, Device, DeviceError
from scoutfs.storage.identity import Identity, Proof, identify, intact_super_block
from scoutfs.storage.overlay import Guarded
from scoutfs.storage.signatures import probe
from scoutfs.storage.system import SystemIO
from scoutfs.storage.volume import SUPER_OFFSET, Volume, VolumeError

_DATA_START = DATA_START_BLKNO * SMALL_BLOCK_SIZE
_PARTITION_ALIGNMENT = 1 << 20
_LABEL_BYTES = 32 << 10
"""Size of the area that holds a partition table, or the label of an LVM physical volume."""
_PADDING = 32
_ROOTS = (
    *("fs_root", "logs_root", "log_merge", "srch_root", "mounted_clients"),
    *("meta_alloc", "data_alloc", "server_meta_avail", "server_meta_freed"),
)


def open_readable(
    data_path: str | os.PathLike[str],
    metadata_path: str | os.PathLike[str] | None = None,
    *,
    report: Callable[[str, bool], None],
    sharing: Sharing = Sharing.NONE,
    io: SystemIO | None = None,
) -> Volume:
    """Open a volume for reading like `Volume.open`, even if only part of its metadata device is usable.

    Either device may be truncated or lack its superblock, and the two paths may be swapped.  If the data device is
    missing, pass the metadata device as `data_path`.  Raises VolumeError or DeviceError.

    report: called with a one-line description of each problem, and with True if the problem means data loss
    """
    try:
        return Volume.open(data_path, metadata_path, writable=False, sharing=sharing, io=io)
    except (VolumeError, DeviceError) as error:
        if isinstance(error, DeviceError) and error.errno != errno.EIO:
            raise
        refusal = error
    with ExitStack() as opened:
        paths = [path for path in (metadata_path, data_path) if path is not None]
        devices = [opened.enter_context(Device.open(path, sharing=sharing, io=io)) for path in paths]
        found = identify(devices, _readable)
        if found.meta_super is None and found.backup is not None:
            report(f"{_damage_of(found.meta, 'superblock')}: its backup is used, which has the last commit", False)
        without_super = found.meta if found.meta_super is None else None
        found = found.restored()
        super_block = found.meta_super or rootless_super_block(found)
        meta = _metadata(found, super_block, report)
        data = _data(found, super_block, report, refusal)
        is_doubtful = doubtful_blocks(found)
        opened.pop_all()
    if found.meta_super is None:
        volume: Volume = RootlessVolume(meta, data, super_block, single_device=metadata_path is None)
    else:
        volume = Volume(meta, data, super_block, single_device=metadata_path is None, is_whole=False)
    if without_super is not None:
        volume.meta = Guarded(volume.meta, without_super, SUPER_OFFSET)
    volume.is_doubtful = is_doubtful
    volume.is_unproven = found.is_unproven
    return volume


def doubtful_blocks(found: Identity) -> Callable[[int, int], bool] | None:
    """Return a predicate that is True for data blocks that may have lost their contents; None if there are none.

    The predicate takes the first block and the length of an extent, and raises DeviceError.
    """
    if found.outdated:
        return lambda blkno, length: True
    if found.data is None or found.proof is Proof.SUPER_BLOCK:
        return None
    return ErasedStart(found).is_doubtful


def rootless_super_block(found: Identity) -> SuperBlock:
    """Return a substitute, with empty trees, for the lost superblock of a metadata device.

    The fields come from the data device's superblock, which dates from mkfs.  The volume may have grown since then, so
    the substitute covers the whole of both devices.  If both superblocks are lost, it has no quorum slots and a zero
    UUID.  It has the latest format version, which can read all items, because that of the data device may be outdated.
    """
    if found.data_super is not None:
        raw = found.data_super.raw.copy()
        raw |= {name: _zeroed(raw[name]) for name in _ROOTS}
    else:
        raw = SuperBlockStruct.parse(bytes(SMALL_BLOCK_SIZE))
        raw.hdr.update({"magic": int(Magic.SUPER), "fsid": found.fsid, "blkno": SUPER_BLKNO})
    raw.fmt_vers = FORMAT_VERSION_MAX
    raw.flags = int(raw.flags & EXTENSION_FLAGS | SuperFlag.IS_META_BDEV)
    end = raw.total_meta_blocks * LARGE_BLOCK_SIZE
    # Do not grow into a data part: `meta` may be a single-device volume whose data part was passed as a mapped device.
    if found.meta.reaches(end) and _readable(found.meta.part(end)) is None:
        raw.total_meta_blocks = found.meta.size // LARGE_BLOCK_SIZE
    if found.data is not None:
        raw.total_data_blocks = max(raw.total_data_blocks, found.data.size // SMALL_BLOCK_SIZE)
    return SuperBlock(raw)


class RootlessVolume(Volume):
    """A volume that has lost its superblock, and with it the roots of all trees.

    damage: message that names the device and the block, and describes the damage
    """

    def __init__(self, meta: Device, data: Device, super_block: SuperBlock, *, single_device: bool) -> None:
        super().__init__(meta, data, super_block, single_device=single_device, is_whole=False)
        self.damage = _damage_of(meta, "superblock")

    def read_super(self) -> SuperBlock:
        """Return the substitute superblock, whose trees are all empty."""
        return self.super


class ErasedStart:
    """The run of zeros at the start of a data device that has lost its superblock.

    File data has no checksums, so erased blocks cannot be distinguished from zeros that a file contains.  All blocks
    before the first nonzero one are therefore treated as erased.

    is_overwritten: True if the area before the file data is not all zeros, so that foreign data was written
    is_unbounded: True if that data may extend past the first MiB, in which case any block may be wrong
    """

    def __init__(self, found: Identity) -> None:
        assert found.data is not None
        data = self._data = found.data
        self._blocks = data.blocks_with_data(SMALL_BLOCK_SIZE, DATA_START_BLKNO)
        self._end = 0  # All blocks before this one are known to be zero.
        self._is_known = False  # True once `_end` is the exact end of the zeros.
        try:
            head = data.read(0, _DATA_START)
        except DeviceError:
            head = b""
        self.is_overwritten = any(head)
        self.is_unbounded = self.is_overwritten and (not found.has_sampled_block or _is_like_a_filesystem(head))

    def __contains__(self, blkno: int) -> bool:
        """Return True if this 4 KiB block and all earlier blocks contain only zeros.

        Each block is read at most once.  Raises DeviceError.
        """
        while not self._is_known and self._end <= blkno:
            self._end = next(self._blocks, self._data.size // SMALL_BLOCK_SIZE)
            self._is_known = not self._is_zero(self._end)
            if not self._is_known:
                self._end += 1
        return blkno < self._end

    def is_doubtful(self, blkno: int, length: int) -> bool:
        """Return True if some of these 4 KiB blocks were erased, or may have been overwritten with foreign data."""
        if self.is_unbounded or (self.is_overwritten and blkno < SAMPLED_BLKNO):
            return True
        if blkno in self or self._is_followed_by_signature:
            return True
        # A node that was running at the time may have written into the run of zeros since.
        return any(map(self._is_zero, range(blkno, min(blkno + length, SAMPLED_BLKNO))))

    @cached_property
    def _is_followed_by_signature(self) -> bool:
        """True if blkid finds a signature at the end of the zeroed area, or at a likely partition start.

        The end of the zeroed area must already be known.
        """
        end = self._end * SMALL_BLOCK_SIZE
        offsets = {end, end - end % _PARTITION_ALIGNMENT, _PARTITION_ALIGNMENT}
        try:
            return any(probe(self._data, self._data.start + at) for at in offsets if at < self._data.size)
        except ScoutfsError:
            # Either blkid found several signatures, or it failed and we cannot rule one out.
            return True

    def _is_zero(self, blkno: int) -> bool:
        offset = blkno * SMALL_BLOCK_SIZE
        return self._data.reaches(offset + SMALL_BLOCK_SIZE) and not any(self._data.read(offset, SMALL_BLOCK_SIZE))


class _Incomplete(Device):
    """View of a damaged device that reports the device's original size.  Reads of missing ranges fail with EIO.

    present: number of bytes that actually exist
    reason: explanation for the missing bytes, used in error messages
    erased: the erased blocks at the start of the device, which also count as missing
    """

    def __init__(self, device: Device, size: int, present: int, reason: str, erased: ErasedStart | None = None) -> None:
        super().__init__(device._file, device.start, size)
        self._present = present
        self._reason = reason
        self._erased = erased
        self._lock = threading.Lock()

    def _check(self, doing: str, offset: int, length: int) -> None:
        super()._check(doing, offset, length)
        what = f"{doing} {length} bytes at {self.start + offset}"
        if offset + length > self._present:
            raise DeviceError(self.path, f"{what}: {self._reason}", errno.EIO)
        if self._erased is not None:
            with self._lock:
                if offset // SMALL_BLOCK_SIZE in self._erased:
                    raise DeviceError(self.path, f"{what}: the start of the device was erased", errno.EIO)


def _is_like_a_filesystem(head: bytes) -> bool:
    """Return True if the foreign data at the start of a device has padded structures after the area of disk labels.

    Unlike a label or a stream of bytes, a new filesystem also has blocks far from the start.  blkid cannot tell,
    because a repair requires that the signature has been wiped.
    """
    return bytes(_PADDING) in head[_LABEL_BYTES:].rstrip(b"\0")


def _metadata(found: Identity, super_block: SuperBlock, report: Callable[[str, bool], None]) -> Device:
    meta = found.meta
    size = super_block.total_meta_blocks * LARGE_BLOCK_SIZE
    if meta.reaches(size):
        return meta
    text = f"it has only {meta.size} of {size} bytes of metadata: blocks beyond its end are lost"
    report(f"{meta.path}: {text}; {RESCAN}", True)
    return _Incomplete(meta, size, meta.size, "the device was truncated")


def _data(found: Identity, super_block: SuperBlock, report: Callable[[str, bool], None], refusal: Exception) -> Device:
    data = found.data
    size = super_block.total_data_blocks * SMALL_BLOCK_SIZE
    if data is None:
        report(f"{found.meta.path}: there is no data device: names and attributes can be read, but no contents", False)
        return _Incomplete(found.meta, size or 1 << 63, 0, "the data device of this volume is missing")
    erased = None
    if found.data_super is None:
        erased = None if found.proof is Proof.SUPER_BLOCK else ErasedStart(found)
        is_overwritten = erased is not None and erased.is_overwritten
        text = "contents are correct if this is the data device"
        if erased is not None and is_overwritten:
            contents = "any file's contents" if erased.is_unbounded else "the contents in its first MiB"
            text = f"{contents} may have been overwritten"
        report(f"{_damage_of(data, 'superblock of the data device')}: {text}", is_overwritten)
    elif found.outdated or (found.meta_super is not None and super_block.fmt_vers != found.data_super.fmt_vers):
        report(str(refusal), bool(found.outdated))
    if not data.reaches(size):
        text = f"it has only {data.size} of {size} bytes of data: contents beyond its end are lost"
        report(f"{data.path}: {text}; {RESCAN}", True)
    return _Incomplete(data, max(size, data.size), data.size, "the device was truncated", erased)


def _readable(device: Device) -> SuperBlock | None:
    """Return the superblock like `intact_super_block`, but return None instead of raising DeviceError."""
    with suppress(DeviceError):
        return intact_super_block(device)
    return None


def _zeroed(value: Any) -> Any:
    """Return a parsed structure with all numeric fields set to 0."""
    if isinstance(value, dict):
        return Container({name: _zeroed(field) for name, field in value.items()})
    return [_zeroed(element) for element in value] if isinstance(value, list) else 0


def _damage_of(device: Device, what: str) -> str:
    """Describe the damage to the superblock of a device; return an empty string if it is intact."""
    try:
        block = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
        SuperBlock.parse(block, f"{device.path}: {what}")
    except DeviceError as error:
        return f"{error}: this is the {what}"
    except BlockError as error:
        return str(error) if any(block) else f"{device.path}: {what}: it contains only zeros"
    return ""
