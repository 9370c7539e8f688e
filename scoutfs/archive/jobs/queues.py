"""Reading of the work queues: in their stored order, or by last use (spec 08 §4.1).

A read does not move a file in its queue, because that would cost a write and a catalog row.  So the stored time is only
a lower bound on the last use.  A walk holds back each file that was used later until it reaches that time.
"""

import heapq
from collections.abc import Iterator

from scoutfs.api import Description
from scoutfs.archive.catalog import catalog
from scoutfs.archive.files import decisions, marks, recency
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.recency import Candidate
from scoutfs.archive.files.scanner import FileMarker, readable_files, skipping_damage
from scoutfs.archive.files.volume import ArchivedVolume

HELD_MAX = 2000
"""Maximum number of files that a walk holds back.  It then moves them all to their places in the stored queue."""
_AT_ONCE = 256
"""Number of queued files to read per batch.  It is small because a release often needs only the first few."""


def queued(
    volume: ArchivedVolume, queue: WorkQueue, seconds: int = 0, first: tuple[int, int] = (0, 0)
) -> Iterator[list[tuple[int, Description]]]:
    """Yield batches of (entry time, file) for the files that have been in a queue for `seconds`, oldest first.

    An entry time in the future is reset to the present, so that the file starts to age.

    first: (entry time, inode number) at which to start
    """
    now = volume.clock.now()
    entries = volume.indexed(queue, first=first)
    due = ((ino, since) for since, ino in entries if decisions.has_waited(since, now, seconds))
    for batch in catalog.batches(due, _AT_ONCE):
        times = dict(batch)
        found = []
        for file in readable_files(volume, list(times)):
            if times[file.inode.ino] > now + seconds:
                FileMarker(volume).mark(file)
            if marks.is_tracked(file):
                # Users control the size of the other xattrs, and the number of names and extents.
                own = {name: value for name, value in file.xattrs.items() if marks.is_mark(name)}
                found.append((times[file.inode.ino], Description(file.inode, own, [])))
        yield found


def ranked(
    volume: ArchivedVolume, queue: WorkQueue, now: int, first: tuple[int, int] = (0, 0)
) -> Iterator[tuple[int, Candidate]]:
    """Yield the entry time and the rank of each file that `queued` finds."""
    for batch in queued(volume, queue, first=first):
        uses = volume.uses(file.inode.ino for _, file in batch)
        for since, file in batch:
            yield since, recency.rank(file, since, uses[file.inode.ino], now)


def by_last_use(volume: ArchivedVolume, seconds: int = 0) -> Iterator[Candidate]:
    """Yield the releasable files of all tiers that have rested for `seconds`, least recently used first."""
    now = int(volume.clock.now())
    held: list[Candidate] = []
    entries = ranked(volume, WorkQueue.RELEASABLE, now)
    while entry := next(entries, None):
        since, candidate = entry
        if decisions.has_waited(candidate.resting_since, now, seconds):
            heapq.heappush(held, candidate)
        while held and held[0].time <= since:
            yield heapq.heappop(held)
        if len(held) >= HELD_MAX:
            _move_back(volume, {it.inode.ino: it.time for it in held})
            held.clear()
            entries = ranked(volume, WorkQueue.RELEASABLE, now, (since, candidate.inode.ino + 1))
    yield from sorted(held)


def _move_back(volume: ArchivedVolume, times: dict[int, int]) -> None:
    """Give files new times in the queue of releasable files, and commit."""
    marker = FileMarker(volume)
    for file in readable_files(volume, sorted(times)):  # in this order, each cluster lock moves only once
        with skipping_damage(volume, file.inode.ino):
            marker.mark(file, marks.used_at(file, times[file.inode.ino]))
    volume.sync()
    volume.refresh()
