"""Requests that change the volume's options or size (spec 03 §8.10, §8.11)."""

import errno
from typing import Any

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.extent import Extent
from scoutfs.format.logs import MAX_ZONES
from scoutfs.format.superblock import VolumeOptions
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.storage.identity import intact_super_block

ZONE_BLOCKS_MIN = 1 << 20
"""Minimum size of a data zone in 4 KiB blocks."""

_DATA_ALLOC_ZONE_BLOCKS = 1


def get_options(volume: ServerVolume) -> bytes:
    """Return the committed volume options as a 520-byte `VolumeOptions`."""
    return VolumeOptions.build(volume.stable.raw.volopt)


def set_options(volume: ServerVolume, wanted: Any) -> None:
    """Set the options selected by `set_bits` in a parsed `VolumeOptions`.  Raises Declined (EINVAL)."""
    _check_bits(wanted)
    if not wanted.set_bits:
        return
    value = wanted.data_alloc_zone_blocks
    least = max(ZONE_BLOCKS_MIN, volume.total_data_blocks // MAX_ZONES)
    if not least <= value <= volume.total_data_blocks:
        text = f"data_alloc_zone_blocks {value} is not between {least} and {volume.total_data_blocks}"
        raise Declined(text, errno.EINVAL)
    _change(volume, volume.volopt.set_bits | _DATA_ALLOC_ZONE_BLOCKS, value)


def clear_options(volume: ServerVolume, wanted: Any) -> None:
    """Clear the options selected by `set_bits` in a parsed `VolumeOptions`.  Raises Declined (EINVAL)."""
    _check_bits(wanted)
    if wanted.set_bits:
        _change(volume, volume.volopt.set_bits & ~_DATA_ALLOC_ZONE_BLOCKS, 0)


def resize(volume: ServerVolume, meta_blocks: int, data_blocks: int, data_size: int) -> None:
    """Grow the volume.  Raises Declined (EINVAL) if it would become smaller, or larger than its devices.

    meta_blocks: new number of 64 KiB metadata blocks, 0 for no change
    data_blocks: new number of 4 KiB data blocks, 0 for no change
    data_size: size of the data device in bytes
    """
    meta_size = volume.writer.reader.device.size
    old_meta = volume.total_meta_blocks
    old_data = volume.total_data_blocks
    new_meta = meta_blocks or old_meta
    new_data = data_blocks or old_data
    if new_meta < old_meta or new_data < old_data:
        text = f"it has {old_meta} metadata and {old_data} data blocks, which is more than {new_meta} and {new_data}"
        raise Declined(f"the volume cannot shrink: {text}", errno.EINVAL)
    if new_meta > meta_size // LARGE_BLOCK_SIZE or new_data > data_size // SMALL_BLOCK_SIZE:
        text = f"{meta_size} and {data_size} bytes are not enough for {new_meta} and {new_data} blocks"
        raise Declined(f"the volume cannot be larger than its devices: {text}", errno.EINVAL)
    if new_meta > old_meta:
        # The metadata device may be a whole disk that also holds the data part, accessed through a mapping.  Growing
        # would then overwrite the data.
        if intact_super_block(volume.writer.reader.device.part(old_meta * LARGE_BLOCK_SIZE)) is not None:
            raise Declined("the metadata cannot grow: another part of a volume follows it on the device", errno.EINVAL)
        volume.allocator.meta_avail.insert(Extent(old_meta, new_meta - old_meta))
        volume.total_meta_blocks = new_meta
    if new_data > old_data:
        volume.data_alloc.insert(Extent(old_data, new_data - old_data))
        volume.total_data_blocks = new_data


def _change(volume: ServerVolume, set_bits: int, zone_blocks: int) -> None:
    """Replace the options with a modified copy, because the stable superblock shares the current object."""
    options = volume.volopt.copy()
    options.set_bits = set_bits
    options.data_alloc_zone_blocks = zone_blocks
    volume.volopt = options


def _check_bits(wanted: Any) -> None:
    if wanted.set_bits & ~_DATA_ALLOC_ZONE_BLOCKS:
        raise Declined(f"option bits {wanted.set_bits:#x}: only bit 0 is defined", errno.EINVAL)
