"""Volumes on two devices, or on two parts of one device (spec 01 §1, §9)."""

import copy
import os
import uuid as _uuid
from collections.abc import Callable, Iterable
from typing import Self

from scoutfs.errors import ScoutfsError
from scoutfs.format.backup import START_BYTES, sample_of
from scoutfs.format.block import LARGE_BLOCK_SIZE, QUORUM_BLKNO, SMALL_BLOCK_SIZE, SUPER_BLKNO, BlockError, Magic
from scoutfs.format.block import SUPER_OFFSET as SUPER_OFFSET
from scoutfs.format.confirmations import without_tear
from scoutfs.format.generation import Generation
from scoutfs.format.quorum import QuorumBlock, QuorumConfig
from scoutfs.format.superblock import FORMAT_VERSION_MAX, FORMAT_VERSION_MIN, SuperBlock
from scoutfs.storage.claims import Sharing
from scoutfs.storage.device import RESCAN, Device, DeviceError, DeviceTooSmall, VolumeSizes
from scoutfs.storage.lease import Lease
from scoutfs.storage.reservations.reservations import NodeKey
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.system import SystemIO
from scoutfs.waits import Waits

QUORUM_OFFSET = QUORUM_BLKNO * SMALL_BLOCK_SIZE
"""Byte offset of the quorum block of slot 0 on the metadata device."""

_DAMAGED = "the block is damaged"

_WHAT_TO_DO = (
    "do not write to it: a mount with ro,norecovery shows the files, 'scoutfs cp -r [-m META] DEVICE / TARGET' copies"
    " them, and 'fsck.scoutfs DEVICES' finds and repairs damage"
)
"""Advice for a damaged volume.  Never suggest running mkfs, which would destroy data that can still be rescued."""


class VolumeError(ScoutfsError):
    """The devices hold no volume, different volumes, or an unsupported format version.

    The message names the device, the block and the field.
    """


class Volume(VolumeSizes):
    """Open volume whose superblocks have passed all checks of spec 01 §9.

    In a single-device volume, `meta` and `data` are parts of one device, and both paths are equal.

    super: the metadata device's superblock as it was when the volume was opened
    uuid: 16 bytes
    is_whole: False if the data device is missing, truncated, or unverified; see `damaged.open_readable`
    is_doubtful: predicate for data blocks that may have lost their contents; see `damaged.doubtful_blocks`
    is_unproven: True if the data device might belong to another volume
    committed: for a view with replayed intent logs (`files.replayed`), the volume as it is on the devices
    log_losses: a message for each intent log that could not be replayed completely for this view
    key: the reservation key of a node on devices with persistent reservations; closed with the volume
    """

    def __init__(
        self, meta: Device, data: Device, super_block: SuperBlock, *, single_device: bool, is_whole: bool = True
    ) -> None:
        self.meta = meta
        meta.sizes = self
        self.data = data
        self.super = super_block
        self._latest = [super_block]
        """The most recently read superblock, kept in a list so that the copies made by `under` share it."""
        self.fsid = super_block.fsid
        self.fmt_vers = super_block.fmt_vers
        self.has_intent_log = super_block.has_intent_log
        self.uuid = super_block.uuid
        self.metadata_path = meta.path
        self.data_path = data.path
        self.single_device = single_device
        self.is_whole = is_whole
        self.is_doubtful: Callable[[int, int], bool] | None = None
        self.is_unproven = False
        self.committed: Volume | None = None
        self.log_losses: tuple[str, ...] = ()
        self.key: NodeKey | None = None

    @classmethod
    def open(
        cls,
        data_path: str | os.PathLike[str],
        metadata_path: str | os.PathLike[str] | None = None,
        *,
        writable: bool = True,
        sharing: Sharing | None = None,
        io: SystemIO | None = None,
    ) -> Volume:
        """Open and validate both devices, or a single-device volume if `metadata_path` is None.  Writes nothing.

        Raises VolumeError or DeviceError.

        sharing: the claim on the devices; by default, a writable volume is shared only with other user-space nodes
        """
        if sharing is None:
            sharing = Sharing.SHARED if writable else Sharing.NONE
        if metadata_path is None:
            device = Device.open(data_path, writable=writable, sharing=sharing, io=io)
            try:
                return cls._open_single(device)
            except ScoutfsError:
                device.close()
                raise
        meta = Device.open(metadata_path, writable=writable, sharing=sharing, io=io)
        try:
            data = Device.open(data_path, writable=writable, sharing=sharing, io=io)
        except DeviceError:
            meta.close()
            raise
        try:
            return cls._open_pair(meta, data)
        except ScoutfsError:
            meta.close()
            data.close()
            raise

    @classmethod
    def _open_pair(cls, meta: Device, data: Device) -> Volume:
        if meta.is_same_as(data):
            text = "is given both as data and as metadata device: omit metadev_path for a volume on one device"
            raise VolumeError(f"{data.path}: {text}")
        meta_super = read_super_block(meta)
        data_super = read_super_block(data)
        if not meta_super.is_meta and data_super.is_meta:
            text = f"has the superblock of a data device, {data.path} that of a metadata device: swap the two"
            raise VolumeError(f"{meta.path}: {text}")
        _check_pair(meta, meta_super, data, data_super)
        return cls(meta, data, meta_super, single_device=False)

    @classmethod
    def _open_single(cls, device: Device) -> Volume:
        meta_super = read_super_block(device)
        if not meta_super.is_meta:
            text = "this is the data device of a volume on two devices: specify the metadata device with metadev_path="
            raise VolumeError(f"{device.path}: {text}")
        split = meta_super.total_meta_blocks * LARGE_BLOCK_SIZE
        if split + SUPER_OFFSET + SMALL_BLOCK_SIZE > device.size:
            raise VolumeError(_only_metadata(device, "it holds only metadata"))
        meta = device.part(0, split)
        data = device.part(split)
        if _is_no_super(data):
            raise VolumeError(_only_metadata(device, f"no data superblock at byte {split + SUPER_OFFSET}"))
        _check_pair(meta, meta_super, data, read_super_block(data))
        return cls(meta, data, meta_super, single_device=True)

    @property
    def total_meta_blocks(self) -> int:
        """Number of 64 KiB metadata blocks, according to the most recently read superblock."""
        return self._latest[0].total_meta_blocks

    def under(self, lease: Lease) -> Volume:
        """Return a view of this volume that does I/O only under `lease`; see `Device.under`."""
        leased = copy.copy(self)
        leased.meta = self.meta.under(lease)
        leased.data = self.data.under(lease)
        # Read the sizes without the lease: an event loop may need them, and it must never block waiting for a lease.
        leased.meta.sizes = self
        return leased

    def read_super(self) -> SuperBlock:
        """Read the current superblock of the metadata device.

        The volume may have grown beyond the device sizes that this host sees.  Raises DeviceError, or VolumeError if
        the block is invalid or its fsid, UUID, format version or use of intent logs has changed.
        """
        fresh = read_super_block(self.meta)
        place = _place(self.meta)
        if not fresh.is_meta:
            raise VolumeError(f"{place}: flags: no longer that of a metadata device")
        if (fresh.fsid, fresh.uuid) != (self.fsid, self.uuid):
            raise VolumeError(f"{place}: uuid: {_printed(fresh.uuid)}, no longer that of the volume that was mounted")
        if fresh.fmt_vers != self.fmt_vers:
            raise VolumeError(f"{place}: fmt_vers: {fresh.fmt_vers}, no longer {self.fmt_vers}: mount again")
        if fresh.has_intent_log != self.has_intent_log:
            state = "on" if fresh.has_intent_log else "off"
            raise VolumeError(f"{place}: fmt_vers: the intent log has been turned {state}: mount again")
        self._latest[0] = fresh
        return fresh

    @property
    def quorum_config(self) -> QuorumConfig:
        """The quorum configuration in the most recently read superblock."""
        return self._latest[0].quorum_config

    def read_later_config(self, known: QuorumConfig) -> QuorumConfig:
        """Return the quorum configuration on disk if it is readable and newer than `known`; otherwise `known`."""
        try:
            found = self.read_super()
        except ScoutfsError:
            return known
        return found.quorum_config if found.raw.qconf.version > known.version else known

    def read_meta_blocks(self) -> int:
        """Read the current number of 64 KiB metadata blocks from the superblock; see `VolumeSizes`."""
        return _present(self.meta, self.read_super().total_meta_blocks, LARGE_BLOCK_SIZE)

    def read_data_blocks(self) -> int:
        """Read the current number of 4 KiB data blocks from the superblock; see `VolumeSizes`."""
        return _present(self.data, self.read_super().total_data_blocks, SMALL_BLOCK_SIZE)

    def read_quorum_block(self, slot: int) -> QuorumBlock:
        """Read and verify the quorum block of `slot`.  Raises DeviceError or BlockError."""
        return read_quorum_block(self.meta, self.fsid, slot)

    def read_quorum_blocks(self, slots: Iterable[int]) -> dict[int, QuorumBlock | ScoutfsError | BlockError]:
        """Read the quorum blocks of `slots`.  For a block that cannot be read, the result holds the exception."""
        blocks: dict[int, QuorumBlock | ScoutfsError | BlockError] = {}
        for slot in slots:
            try:
                blocks[slot] = self.read_quorum_block(slot)
            except (DeviceError, BlockError) as error:
                blocks[slot] = error
        return blocks

    def write_quorum_block(self, block: QuorumBlock) -> None:
        """Write a quorum block; it is on stable storage when this returns.  Raises DeviceError."""
        self.meta.write(QUORUM_OFFSET + block.slot * SMALL_BLOCK_SIZE, block.build(), durable=True)

    @property
    def blocked_for(self) -> float:
        """Age in seconds of the oldest I/O that this process has in flight on either device, or 0."""
        return max(self.meta.health.blocked_for, self.data.health.blocked_for)

    def waits(self, process: str) -> Waits:
        """Return the age of the oldest I/O in flight on each device.  `process` is the name of this process."""
        # The two parts of a single device share their health, and so get one entry.
        is_single = self.meta.health is self.data.health
        devices = {"device": self.meta} if is_single else {"metadata device": self.meta, "data device": self.data}
        return {f"the {process}'s I/O on the {role} {it.path}": it.health.blocked_for for role, it in devices.items()}

    def probe_writes(self) -> None:
        """Check that both devices can be read, written and flushed.  Raises DeviceError.

        The test rewrites the unused block just before each superblock with its existing contents.
        """
        for device in (self.meta, self.data):
            probe_writes(device)

    def raise_generation(self, generation: Generation) -> bool:
        """Durably advance the generation in the data device's superblock; return False if that is not possible.

        Only the first sector of the block changes, so a power failure cannot tear the write.  A device that is more
        than one generation behind is left alone: it is an outdated copy, and must remain recognizable as one.
        """
        try:
            found = read_super_block(self.data)
            if found.is_meta or found.fsid != self.fsid or found.generation.lead(generation) not in (-1, 0):
                return False
            # Write even if it reads as raised: after a failed attempt, that may be true only of a cache.
            found.raw.id = generation.id
            self.data.write(SUPER_OFFSET, found.build(), durable=True)
        except VolumeError, DeviceError:
            return False
        return True

    def sample_data(self) -> bytes | None:
        """Return the digest of the data block that a backup describes (spec 07 §2.9), or None if it cannot be read."""
        try:
            return sample_of(self.data.read(START_BYTES, SMALL_BLOCK_SIZE))
        except DeviceError:
            return None

    @property
    def descriptors(self) -> tuple[int, ...]:
        """Open file descriptors, which a forked child must keep open when it closes all others."""
        return (*self.meta.descriptors, *self.data.descriptors, *(self.key.descriptors if self.key else ()))

    @property
    def is_held(self) -> bool:
        """True if both devices are protected from the tools of other filesystems.  If not, a node must call `hold`."""
        return self.meta.is_held and self.data.is_held

    def hold(self) -> None:
        """Try to obtain the exclusive open of both devices; see `Device.hold`."""
        self.meta.hold()
        self.data.hold()

    def close(self) -> None:
        """Close both devices and release the claims on them; idempotent."""
        self.meta.close()
        self.data.close()
        if self.key is not None:
            self.key.close()
            self.key = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def read_super_block(device: Device) -> SuperBlock:
    """Read and verify the superblock of `device`; raises VolumeError or DeviceError.

    Checks magic, crc, blkno and format version, after completing a torn write.  The caller checks the flags and sizes,
    which depend on the role of the device.
    """
    place = _place(device)
    raw = read_whole(device)
    magic = int.from_bytes(raw[4:8], "little")
    if magic != Magic.SUPER:
        text = f"not a ScoutFS volume, or {_DAMAGED}: check the device name; if it is right, {_WHAT_TO_DO}"
        raise VolumeError(f"{place}: magic is {magic:#x}, expected {int(Magic.SUPER):#x}: {text}")
    try:
        return SuperBlock.parse(raw, place)
    except BlockError as error:
        text = f"{_DAMAGED}: {_WHAT_TO_DO}"
        if error.field == "fmt_vers":
            text = f"this release supports {FORMAT_VERSION_MIN} to {FORMAT_VERSION_MAX}"
        raise VolumeError(f"{error}: {text}") from error


def probe_writes(device: Device) -> None:
    """Check that a device can be read, written and flushed, by rewriting an unused block.  Raises DeviceError."""
    offset = SUPER_OFFSET - SMALL_BLOCK_SIZE
    device.write(offset, device.read(offset, SMALL_BLOCK_SIZE), durable=True)
    device.flush()


def read_quorum_block(device: Device, fsid: int, slot: int) -> QuorumBlock:
    """Read and verify the quorum block of `slot`.  Raises DeviceError or BlockError."""
    raw = device.read(QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)
    try:
        return QuorumBlock.parse(without_tear(raw), fsid=fsid, slot=slot)
    except BlockError as error:
        raise BlockError(f"{device.path}: {error.what}", error.field, error.stored, error.expected) from error


def check_same_volume(meta: Device, meta_super: SuperBlock, data: Device, data_super: SuperBlock) -> None:
    """Raise VolumeError unless two verified superblocks have the same uuid and fsid."""
    data_place = _place(data)
    if meta_super.uuid != data_super.uuid:
        raise VolumeError(
            f"{data_place}: uuid: {_printed(data_super.uuid)}, but {meta.path} has {_printed(meta_super.uuid)}: the"
            " two devices belong to different volumes"
        )
    if meta_super.fsid != data_super.fsid:
        raise VolumeError(
            f"{data_place}: fsid: {data_super.fsid:#x}, but {meta.path} has {meta_super.fsid:#x}: the two devices"
            " belong to different volumes"
        )


def is_earlier_metadata(meta: Device, meta_super: SuperBlock, data_super: SuperBlock) -> bool:
    """Return True if `meta` is an outdated copy whose generation is behind that of the data device.

    Raises VolumeError or DeviceError.

    A crash between the two superblock writes leaves the data device one generation ahead, which is accepted.  In any
    other case, the data device counts as ahead only if a second read confirms it, because nodes may have joined or left
    since `meta_super` was read.
    """
    ours = meta_super.generation
    theirs = data_super.generation
    if theirs == ours or theirs.follows(ours) or theirs.lead(ours) < 0:
        return False
    return read_super_block(meta).generation == ours


def outdated_text(meta: Device, meta_super: SuperBlock, data: Device, data_super: SuperBlock) -> str:
    """Return an error message if one device is an outdated copy, otherwise an empty string."""
    advice = "use the current one; if it is lost, 'fsck.scoutfs -y --accept-data-device DEVICES' accepts this one"
    if data_super.generation.lead(meta_super.generation) < 0:
        text = f"this is an earlier copy of the data device of {meta.path}, such as a snapshot"
        return f"{data.path}: {text}, so files that were written since have wrong contents: {advice}"
    if is_earlier_metadata(meta, meta_super, data_super):
        if data_super.generation.lead(meta_super.generation) < 2:
            text = f"this device and {data.path} belong to two copies of the volume that were mounted separately"
            advice = (
                "use a matching pair; if one device is lost, 'fsck.scoutfs -y --accept-data-device DEVICES' accepts"
                " these"
            )
            return f"{meta.path}: {text}, so files may have wrong contents, and a write destroys files: {advice}"
        text = f"this is an earlier copy of the metadata device of {data.path}, such as a snapshot"
        return f"{meta.path}: {text}, so its files may have wrong contents, and a write destroys newer files: {advice}"
    return ""


def unproven_text(meta: Device, meta_super: SuperBlock, data: Device, data_super: SuperBlock) -> str:
    """Return an error message if one device is or might be an outdated copy, otherwise an empty string.

    A node accepts a difference of one generation, which a crash can cause.  Offline commands that write are stricter,
    because an outdated copy can look the same.
    """
    if not data_super.generation.follows(meta_super.generation):
        return outdated_text(meta, meta_super, data, data_super)
    text = f"this may be an earlier copy of the metadata device of {data.path}, which lacks newer files"
    advice = "use the current one; if this is the current one, a node crashed: mount and unmount the volume once"
    return f"{meta.path}: {text}: {advice}; if it is damaged, 'fsck.scoutfs -y --accept-data-device DEVICES' accepts it"


def _check_pair(meta: Device, meta_super: SuperBlock, data: Device, data_super: SuperBlock) -> None:
    """Check two verified superblocks against each other and against their devices."""
    meta_place = _place(meta)
    data_place = _place(data)
    if not meta_super.is_meta:
        raise VolumeError(
            f"{meta_place}: flags: this is not a metadata device: metadev_path must name the metadata device"
        )
    if data_super.is_meta:
        raise VolumeError(f"{data_place}: flags: this is a metadata device: the first argument must be the data device")
    check_same_volume(meta, meta_super, data, data_super)
    if meta_super.fmt_vers != data_super.fmt_vers:
        raise VolumeError(
            f"{data_place}: fmt_vers: {data_super.fmt_vers}, but {meta.path} has {meta_super.fmt_vers}: a change of"
            " the format version was interrupted: run 'scoutfs change-format-version --offline DEVICES' again"
        )
    text = outdated_text(meta, meta_super, data, data_super)
    if text:
        raise VolumeError(text)
    _check_totals(meta, meta_super, meta, data)
    _check_totals(data, data_super, meta, data)


def _check_totals(device: Device, super_block: SuperBlock, meta: Device, data: Device) -> None:
    """Check that both devices have at least as many blocks as the superblock of `device` records."""
    for field, total, part, size in (
        ("total_meta_blocks", super_block.total_meta_blocks, meta, LARGE_BLOCK_SIZE),
        ("total_data_blocks", super_block.total_data_blocks, data, SMALL_BLOCK_SIZE),
    ):
        if not part.reaches(total * size):
            raise VolumeError(
                f"{_place(device)}: {field} is {total}, but {part.path} has {part.size // size} blocks of {size} bytes:"
                f" it was truncated, or belongs to another volume; {RESCAN}"
            )


def _present(device: Device, blocks: int, block_size: int) -> int:
    """Return `blocks` after checking that the device has that many.  Raises DeviceTooSmall."""
    if not device.reaches(blocks * block_size):
        raise DeviceTooSmall(device, blocks * block_size)
    return blocks


def _is_no_super(device: Device) -> bool:
    raw = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    return int.from_bytes(raw[4:8], "little") != Magic.SUPER


def _only_metadata(device: Device, reason: str) -> str:
    text = "if this is a separate metadata device, mount the data device with metadev_path="
    return f"{device.path}: {reason}: {text}{device.path}"


def _place(device: Device) -> str:
    """Describe the location of a device's superblock for messages, including the offset of a data part."""
    if device.start:
        return f"{device.path}: block {SUPER_BLKNO} of the data part at byte {device.start}"
    return f"{device.path}: block {SUPER_BLKNO}"


def _printed(uuid: bytes) -> _uuid.UUID:
    return _uuid.UUID(bytes=uuid)
