"""New volumes on devices in memory, and the committed items of a volume."""

from typing import Any

from scoutfs.format.quorum import SlotAddress
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Root
from scoutfs.metadata.snapshot import Roots, Snapshot
from scoutfs.storage import Device
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import Volume
from tests.memory import Image, MemoryIO

META_BYTES, DATA_BYTES = 1 << 30, 4 << 30


def new_images(meta_bytes: int = META_BYTES, data_bytes: int = DATA_BYTES) -> dict[str, Image]:
    """Return both devices of a new volume with one slot."""
    images = {"meta": Image(meta_bytes), "data": Image(data_bytes)}
    io = MemoryIO(images)
    slots = {0: SlotAddress("127.0.0.1", 23450)}
    with Device.open("meta", writable=True, io=io) as meta, Device.open("data", writable=True, io=io) as data:
        write_volume(meta, data, NewVolume(0x5C0FF5, bytes(16), 0, 2, meta_bytes >> 16, data_bytes >> 12, slots))
    return images


def snapshot(volume: Volume) -> Snapshot:
    """Return all committed items of the volume."""
    raw: Any = volume.read_super().raw
    roots = Roots(*(Root.of(raw[name]) for name in Roots._fields))
    return Snapshot(BlockReader(volume.meta, volume.fsid), roots)
