"""Download of a large copy in parallel requests."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

REQUEST_SIZE = 2 << 20
REQUESTS_MAX = 8
"""Maximum number of read-ahead requests for one copy."""
WHOLE_MAX = 2 * REQUEST_SIZE
"""Maximum size of a copy that is fetched in a single request."""


class ReadAhead:
    """Reader for the `size` bytes of one copy, used by one thread.  It prefetches while reads are sequential.

    fetch: function that returns the bytes from start to end, possibly fewer; `read` passes its errors on
    slots: semaphore shared by all copies, which limits the prefetch requests in flight or held in memory
    """

    def __init__(self, fetch: Callable[[int, int], bytes], size: int, slots: threading.Semaphore) -> None:
        self._fetch = fetch
        self._size = size
        self._slots = slots
        self._pool = ThreadPoolExecutor(REQUESTS_MAX)
        self._start = 0
        self._end = 0
        self._data = b""
        """Result of the latest request, which was for the range `_start` to `_end`."""
        self._ahead: deque[Future[bytes]] = deque()
        """Prefetch requests for consecutive ranges starting at `_end`.  Each holds a slot."""
        self._depth = 1
        """Number of requests to keep in flight.  It doubles with each sequential request."""

    def close(self) -> None:
        """Discard all buffered data, and wait for the requests in flight."""
        self.forget()
        self._pool.shutdown()

    def forget(self) -> None:
        """Discard all buffered data, so that the next read fetches it again."""
        self._start = 0
        self._end = 0
        self._data = b""
        self._depth = 1
        while self._ahead:
            self._ahead.pop().add_done_callback(lambda _: self._slots.release())

    def read(self, start: int, end: int) -> bytes:
        """Return the bytes from `start` up to `end`.  The result is short if the stored data ends earlier."""
        parts = []
        while start < min(end, self._size):
            if not self._start <= start < self._end:
                try:
                    self._advance(start, end)
                except BaseException:
                    self.forget()
                    raise
            parts.append(self._data[start - self._start : end - self._start])
            start = self._end
        return b"".join(parts)

    def _advance(self, start: int, end: int) -> None:
        """Fill the buffer with the range that begins at `start`, and start prefetching after it."""
        if start != self._end or not start:
            # A program is waiting after a seek, so fetch only what it needs before prefetching competes for bandwidth.
            self.forget()
            self._start = start
            self._end = self._size if self._size <= WHOLE_MAX else min(end, self._size)
            self._data = self._fetch(self._start, self._end)
            self._start_requests()
            return
        self._depth = min(2 * self._depth, REQUESTS_MAX)
        self._start = start
        self._end = min(start + REQUEST_SIZE, self._size)
        self._data = b""
        request = self._ahead.popleft() if self._ahead else None
        if request:
            self._slots.release()  # the request is no longer a prefetch, so it needs no slot
        self._start_requests()
        self._data = request.result() if request else self._fetch(self._start, self._end)

    def _start_requests(self) -> None:
        first = self._end + len(self._ahead) * REQUEST_SIZE
        for start in range(first, min(self._end + self._depth * REQUEST_SIZE, self._size), REQUEST_SIZE):
            if not self._slots.acquire(blocking=False):
                return
            self._ahead.append(self._pool.submit(self._fetch, start, min(start + REQUEST_SIZE, self._size)))
