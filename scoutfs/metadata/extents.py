"""Changes to extent maps: inserting, removing and remapping extents, and merging adjacent ones (spec 04 §6.2, §6.8).

The same rules apply to file data extents and to free extents, which have no mapping or flags.  Each function only plans
a change.  `carry_out` applies the plan, and rolls it back after an error.
"""

import errno
from collections.abc import Callable
from typing import NamedTuple

from scoutfs.errors import ScoutfsError


class MappedExtent(NamedTuple):
    """Extent with its mapping, in units of 4 KiB blocks, or of 64 KiB blocks for free metadata.

    start: first block of the extent
    blkno: first device block that the extent maps to, or 0 if it is not mapped
    flags: see `scoutfs.format.extent.ExtentFlag`
    """

    start: int
    length: int
    blkno: int = 0
    flags: int = 0

    @property
    def end(self) -> int:
        """First block after the extent."""
        return self.start + self.length

    @property
    def is_hole(self) -> bool:
        """True if the extent has neither a mapping nor flags."""
        return not (self.blkno or self.flags)

    def part(self, start: int, end: int) -> MappedExtent:
        """Return the part of the extent that covers the block range [start, end)."""
        blkno = self.blkno + start - self.start if self.blkno else 0
        return MappedExtent(start, end - start, blkno, self.flags)


class InvalidExtent(ScoutfsError):
    """Error for extents that overlap, or for blocks that do not lie within a single extent (EINVAL)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EINVAL)


class NoExtent(ScoutfsError):
    """Error for a required extent that does not exist (ENOENT)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ENOENT)


class Changes(NamedTuple):
    """Planned change to an extent map: the extents to remove, and the extents to insert afterwards."""

    removed: list[MappedExtent]
    inserted: list[MappedExtent]


Find = Callable[[int], MappedExtent | None]
"""Function that returns the extent that contains a block, or else the next extent, or None if there is neither."""

_Change = Callable[[MappedExtent], None]


def insertion(find: Find, extent: MappedExtent) -> Changes:
    """Plan the insertion of an extent.  Raises InvalidExtent if it overlaps an existing one."""
    found = find(extent.start)
    if found is not None and found.start < extent.end:
        raise InvalidExtent(f"extent {_text(extent)} overlaps {_text(found)}")
    return _joined(find, extent, left=True, right=True)


def removal(find: Find, start: int, length: int) -> Changes:
    """Plan the removal of a block range.  Raises NoExtent or InvalidExtent unless a single extent contains it."""
    found = find(start)
    wanted = MappedExtent(start, length)
    if found is None:
        raise NoExtent(f"no extent contains {_text(wanted)}")
    if not _contains(found, wanted):
        raise InvalidExtent(f"extent {_text(found)} does not contain {_text(wanted)}")
    return Changes([found], _remainders(found, wanted))


def setting(find: Find, extent: MappedExtent) -> Changes:
    """Plan a change to the mapping and flags of a block range.  With no mapping and no flags, it becomes a hole.

    Raises InvalidExtent unless the range lies entirely within one extent or entirely within a hole.
    """
    found = find(extent.start)
    if found is None or found.start >= extent.end:
        return Changes([], []) if extent.is_hole else _joined(find, extent, left=True, right=True)
    if not _contains(found, extent):
        raise InvalidExtent(f"extent {_text(found)} does not contain {_text(extent)}")
    kept = _remainders(found, extent)
    if extent.is_hole:
        return Changes([found], kept)
    changes = _joined(find, extent, left=found.start == extent.start, right=found.end == extent.end)
    return Changes([found, *changes.removed], kept + changes.inserted)


def carry_out(changes: Changes, remove: _Change, insert: _Change) -> None:
    """Apply planned changes.  If a step fails, undo the completed steps and re-raise the error."""
    done: list[tuple[_Change, MappedExtent]] = []
    try:
        for extent in changes.removed:
            remove(extent)
            done.append((insert, extent))
        for extent in changes.inserted:
            insert(extent)
            done.append((remove, extent))
    except Exception:  # includes NotCached: the caller retries the whole change
        for undo, extent in reversed(done):
            undo(extent)
        raise


def _joined(find: Find, extent: MappedExtent, *, left: bool, right: bool) -> Changes:
    """Plan the insertion of an extent, merging it with adjacent extents on the given sides."""
    removed = []
    if left and extent.start > 0:
        found = find(extent.start - 1)
        if found is not None and _can_merge(found, extent):
            removed.append(found)
            extent = MappedExtent(found.start, found.length + extent.length, found.blkno, found.flags)
    if right:
        found = find(extent.end)
        if found is not None and _can_merge(extent, found):
            removed.append(found)
            extent = extent._replace(length=extent.length + found.length)
    return Changes(removed, [extent])


def _can_merge(left: MappedExtent, right: MappedExtent) -> bool:
    if left.end != right.start or left.flags != right.flags:
        return False
    if not left.blkno or not right.blkno:
        return left.blkno == right.blkno
    return left.blkno + left.length == right.blkno


def _contains(extent: MappedExtent, part: MappedExtent) -> bool:
    return extent.start <= part.start and part.end <= extent.end


def _remainders(extent: MappedExtent, part: MappedExtent) -> list[MappedExtent]:
    """Return the parts of an extent before and after `part`."""
    sides = (extent.part(extent.start, part.start), extent.part(part.end, extent.end))
    return [side for side in sides if side.length]


def _text(extent: MappedExtent) -> str:
    return f"{extent.start}+{extent.length}"
