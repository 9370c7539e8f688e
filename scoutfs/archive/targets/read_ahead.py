"""Download of a large copy in parallel requests."""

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
        self._ahead: deque[tuple[int, Future[bytes]]] = deque()
        """End and result of the prefetch requests for consecutive ranges starting at `_end`.  Each holds a slot."""
        self._depth = 1
        """Number of requests to keep in flight.  It doubles with each sequential request."""
        self._limit: int | None = None

    def limit_to(self, end: int) -> None:
        """Announce that the reads will go on to `end`, so that all before it and nothing after it is prefetched."""
        self._limit = end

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
            self._ahead.pop()[1].add_done_callback(lambda _: self._slots.release())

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
            self._start_requests()
            parts.append(self._data[start - self._start : end - self._start])
            start = self._end
        return b"".join(parts)

    def _advance(self, start: int, end: int) -> None:
        """Fill the buffer with a range that contains `start`, and start prefetching after it."""
        if not (self._end and self._end <= start <= self._requested_end()):
            # A program is waiting after a seek, so fetch only what it needs before prefetching competes for bandwidth.
            self.forget()
            self._start = start
            self._end = self._size if self._size <= WHOLE_MAX else min(end, self._size)
            if self._limit is not None:
                self._start_requests()  # it will need the rest too
            self._data = self._fetch(self._start, self._end)
            return
        self._depth = min(2 * self._depth, REQUESTS_MAX)
        self._data = b""
        while self._ahead and self._ahead[0][0] <= start:  # the reader has skipped these
            self._end, skipped = self._ahead.popleft()
            skipped.add_done_callback(lambda _: self._slots.release())
        self._start = self._end
        request = None
        if self._ahead:
            self._end, request = self._ahead.popleft()
            self._slots.release()  # the request is no longer a prefetch, so it needs no slot
        else:
            self._end = min(start + REQUEST_SIZE, max(end, self._last()), self._size)
        self._start_requests()
        self._data = request.result() if request else self._fetch(self._start, self._end)

    def _start_requests(self) -> None:
        depth = self._depth if self._limit is None else REQUESTS_MAX
        while len(self._ahead) < depth and (start := self._requested_end()) < self._last():
            if not self._slots.acquire(blocking=False):
                return
            end = min(start + REQUEST_SIZE, self._last())
            self._ahead.append((end, self._pool.submit(self._fetch, start, end)))

    def _requested_end(self) -> int:
        return self._ahead[-1][0] if self._ahead else self._end

    def _last(self) -> int:
        return self._size if self._limit is None else min(self._limit, self._size)
