"""Download of a large copy in parallel requests."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

REQUEST_SIZE = 2 << 20
REQUESTS_MAX = 8
"""Requests for one copy that run ahead of its reader."""
WHOLE_MAX = 2 * REQUEST_SIZE
"""Bytes up to which a copy comes in a single request."""


class ReadAhead:
    """Data of one copy, for one thread.  While that reads in order, others fetch what follows, up to `size`.

    fetch: returns the bytes from one position to another, as far as they exist; its errors are those of `read`
    slots: limit of the requests that run ahead, and of their results in memory, which all copies share
    """

    def __init__(self, fetch: Callable[[int, int], bytes], size: int, slots: threading.Semaphore) -> None:
        self._fetch, self._size, self._slots = fetch, size, slots
        self._pool = ThreadPoolExecutor(REQUESTS_MAX)
        self._start, self._end, self._data = 0, 0, b""
        """Result of the last request."""
        self._ahead: deque[Future[bytes]] = deque()
        """Requests for the bytes from `_end` on; each holds a slot."""
        self._depth = 1

    def close(self) -> None:
        """Wait for the requests that still run."""
        self.forget()
        self._pool.shutdown()

    def forget(self) -> None:
        """Drop all bytes, so that the next read fetches them again."""
        self._start, self._end, self._data, self._depth = 0, 0, b"", 1
        while self._ahead:
            self._ahead.pop().add_done_callback(lambda _: self._slots.release())

    def read(self, start: int, end: int) -> bytes:
        """Return the bytes from one position to another, as far as they exist."""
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
        """Get the result of the request that has the byte `start`."""
        if start != self._end or not start:
            # after a jump a program waits, so the first request is short, and has the network to itself
            self.forget()
            self._start, self._end = start, self._size if self._size <= WHOLE_MAX else min(end, self._size)
            self._data = self._fetch(self._start, self._end)
            self._start_requests()
            return
        self._depth = min(2 * self._depth, REQUESTS_MAX)
        self._start, self._end, self._data = start, min(start + REQUEST_SIZE, self._size), b""
        request = self._ahead.popleft() if self._ahead else None
        if request:
            self._slots.release()  # the reader's own request needs none
        self._start_requests()
        self._data = request.result() if request else self._fetch(self._start, self._end)

    def _start_requests(self) -> None:
        first = self._end + len(self._ahead) * REQUEST_SIZE
        for start in range(first, min(self._end + self._depth * REQUEST_SIZE, self._size), REQUEST_SIZE):
            if not self._slots.acquire(blocking=False):
                return
            self._ahead.append(self._pool.submit(self._fetch, start, min(start + REQUEST_SIZE, self._size)))
