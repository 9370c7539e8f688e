"""The last removal in a tree, which is what `undelete` undoes (spec 08 §6.4).

The catalog notices deletions late and in batches, so one `rm -r` can be spread over several objects.  Nothing tells it
from deliberate deletions, except a pause or other work between them.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby
from typing import NamedTuple

from scoutfs.archive.catalog.history import LATEST, CatalogTree, Cutoff, InodeId, NameHolder
from scoutfs.archive.catalog.rows import CatalogHeader
from scoutfs.archive.catalog.timeline import Timeline

PAUSE_MAX = 600
"""Seconds between two deletions, as the catalog noticed them, up to which both can belong to one removal."""


class Removal(NamedTuple):
    """Deletions that belong together.

    cutoff: selects the names that were gone before
    start, end: seconds since 1970 at which the first and the last deletion were noticed
    """

    cutoff: Cutoff = Cutoff()
    start: int = 0
    end: int = 0


def last_removal(
    tree: CatalogTree,
    timeline: Timeline,
    parents: list[InodeId],
    name: bytes | None,
    is_gone: Callable[[InodeId], bool],
) -> Removal:
    """Find the last removal at or below the entry `name` of `parents`, or all their entries.  Raises TargetError.

    is_gone: tells whether the volume has lost an inode of which the catalog has no deletion yet
    """
    base = _base_before(timeline, LATEST)
    births: dict[int, int] = {}  # for each object with deletions, the latest crtime among them
    for holders in _holders(tree, parents, name):
        for holder, crtime in _removed(tree, holders):
            if holder.deleted_in or (holder.number >= base and is_gone(holder.inode)):
                number = holder.deleted_in or LATEST
                births[number] = max(births.get(number, 0), crtime // 10**9)
    times: list[int] = []
    first = last_birth = before = 0
    for number in sorted(births, reverse=True):
        time = timeline.now if number == LATEST else timeline.time_of(number)
        # A file that was made after a deletion, and is removed too, shows that the removal began later.
        if times and (times[-1] - time > PAUSE_MAX or last_birth > time):
            before = number
            break
        times.append(time)
        first = number
        last_birth = max(last_birth, births[number])
    if not times:
        return Removal()
    # A file that the full catalog lacks may be in a damaged object.
    return Removal(Cutoff(before, _base_before(timeline, first) if tree.is_intact else 0), times[-1], times[0])


def _base_before(timeline: Timeline, number: int) -> int:
    return next(timeline.headers_back(number - 1), CatalogHeader()).base


def _holders(tree: CatalogTree, parents: list[InodeId], name: bytes | None) -> Iterator[Iterable[NameHolder]]:
    """Yield the holders of each name in a tree, the latest first."""
    pending = [(parent, name) for parent in parents]
    seen = set[InodeId]()  # rows were written at different times, so they may form a cycle
    while pending:
        place = pending.pop()
        yield from (holders for _, holders in groupby(tree.holders(*place), lambda holder: holder.name))
        below = set(tree.subdirectories(*place)) - seen
        seen |= below
        pending += ((directory, None) for directory in below)


def _removed(tree: CatalogTree, holders: Iterable[NameHolder]) -> Iterator[tuple[NameHolder, int]]:
    """Yield the holders of one name, with their crtimes, except those that another file has replaced.

    One that was undeleted has passed on its crtime.  It still counts, so that a second run goes no further back.
    """
    crtimes = ((holder, tree.file(holder.inode).row.crtime) for holder in holders)
    latest = next(crtimes)
    return chain([latest], (each for each in crtimes if each[1] == latest[1]))
