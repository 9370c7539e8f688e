"""Limits on the direct I/O that each user has in progress (docs/internals/design.md#memory).  Pure.

A request in progress costs a task, and competes with those of other users.  Beyond a user's share, requests are *held*.
Each *stream*, the direct I/O of one thread on one file, may always have one request in progress.  So a file that is
offline or locked by another node holds up no other file, and synchronous I/O is not held at all.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Protocol

from scoutfs.mount.fuse.protocol import Request

SHARE = 16 << 20
"""Total weight, in bytes, of the requests that a user may have in progress."""
WEIGHT_MIN = 64 << 10
"""Weight of a small write, and of any read, which has no data while it waits."""

Stream = tuple[int, int, int]
"""User, thread and inode number."""


class Deferred(Protocol):
    """A request that was received but not started.  `number` is its sequence number in the backlog."""

    request: Request
    number: int

    async def serve(self) -> None:
        """Handle and answer the request."""


def stream_of(request: Request) -> Stream:
    """Return the stream to which a request belongs."""
    return request.uid, request.pid, request.ino


def weight_of(request: Request) -> int:
    """Return what a deferred request counts toward a share; 0 if a revocation may wait for it, so it cannot be held."""
    if request.name == "write":
        return max(len(request.arguments[2]), WEIGHT_MIN)
    return WEIGHT_MIN if request.name == "read" and not request.pages else 0


class Shares:
    """The requests in progress by user and stream, and those that are held.

    offline_reads: returns the number of a user's reads that wait for offline data.  They do not count, because they
        have a limit of their own, and the archiver has to see them.
    """

    def __init__(self, offline_reads: Callable[[int], int]) -> None:
        self._offline_reads = offline_reads
        self._weights = Counter[int | Stream]()
        """Weight of the requests in progress, for each uid and for each stream."""
        self._held: dict[Stream, deque[Deferred]] = {}

    def admit(self, deferred: Deferred) -> bool:
        """Return True if a request may start.  Otherwise hold it for `take_held`."""
        request = deferred.request
        if not weight_of(request) or (not self.holds(request) and self._try_start(request)):
            return True
        self._held.setdefault(stream_of(request), deque()).append(deferred)
        return False

    def holds(self, request: Request) -> bool:
        """Return True if requests of the same stream are held."""
        return bool(self._held) and stream_of(request) in self._held

    def take_held(self, stream: Stream) -> Deferred | None:
        """Return the oldest held request of a stream, if it may start."""
        held = self._held.get(stream)
        if held is None or not self._try_start(held[0].request):
            return None
        if len(held) == 1:
            del self._held[stream]
        return held.popleft()

    def finish(self, request: Request) -> None:
        """Record that a request was answered."""
        self._add(request, -weight_of(request))

    def _try_start(self, request: Request) -> bool:
        used = self._weights[request.uid] - self._offline_reads(request.uid) * WEIGHT_MIN
        if used >= SHARE and stream_of(request) in self._weights:
            return False
        self._add(request, weight_of(request))
        return True

    def _add(self, request: Request, weight: int) -> None:
        for key in (request.uid, stream_of(request)):
            total = self._weights.pop(key, 0) + weight
            if total:
                self._weights[key] = total
