"""Selection of the zones of the data device that a node allocates from (spec 03 §8.4).  Pure."""

from collections.abc import Iterable, Iterator
from typing import Any

from scoutfs.format.logs import MAX_ZONES
from scoutfs.metadata.free_extents import NO_ZONES, Zones

_WORDS = MAX_ZONES // 64


def zones_for(rid: int, items: Iterable[Any], zone_blocks: int, total_data_blocks: int) -> Zones:
    """Return the data zones that node `rid` has to itself, and those that no node is using.

    items: all parsed `LogTrees`, in key order
    zone_blocks: zone size in 4 KiB blocks, or 0 if zones are disabled
    """
    if not zone_blocks:
        return NO_ZONES
    count = min(-(-total_data_blocks // zone_blocks), MAX_ZONES)
    vacant = (1 << count) - 1
    exclusive = 0
    for item in items:
        mask = 0
        for first, last in _recorded(item):
            start = first // zone_blocks
            end = min(last // zone_blocks, MAX_ZONES - 1)
            if start <= end:
                mask |= (2 << end) - (1 << start)
        vacant &= ~mask
        exclusive = exclusive | mask if item.rid == rid else exclusive & ~mask
    return Zones(zone_blocks, exclusive, vacant)


def zone_words(mask: int) -> list[int]:
    """Convert a zone bit mask to the 64-bit words of `LogTrees.data_alloc_zones`."""
    return [mask >> 64 * word & 0xFFFFFFFFFFFFFFFF for word in range(_WORDS)]


def _recorded(item: Any) -> Iterator[tuple[int, int]]:
    """Yield (first block, last block) for each zone recorded in a `LogTrees`."""
    size = item.data_alloc_zone_blocks
    mask = sum(word << 64 * index for index, word in enumerate(item.data_alloc_zones))
    while mask and size:
        zone = (mask & -mask).bit_length() - 1
        mask &= mask - 1
        yield zone * size, (zone + 1) * size - 1
