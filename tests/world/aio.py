"""Linux AIO on a simulated host: the replacement for `scoutfs.storage.aio.Context`.

Each request is a command of the host's `Adapter`.  So requests land and complete in any order, hang and fail like
blocking calls, and survive their process.  A write is durable only if it has that flag, or after a later flush.
"""

import errno
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from tests.memory import PAGE
from tests.world.descriptors import Condition, Descriptors, error

REQUEST_MAX = 256 * 1024
"""Maximum size in bytes of one request, as in the real binding."""


class Context:
    """Queue of AIO requests of the calling process.  It asserts that no two of its writes in flight overlap."""

    def __init__(self, table: Descriptors) -> None:
        self._random = table.scheduler.random
        self._adapter = table.scheduler.current.process.machine.adapter
        if not self._adapter.has_aio:
            raise error(errno.ENOSYS)
        self._ended: list[tuple[Any, int]] = []
        self._being_written: set[tuple[int, int]] = set()
        """Descriptor and page number of each page with a write in flight."""
        self._signal = Condition(table, lambda: self._ended)
        self.fd = self._signal.number

    def submit(self, fd: int, start: int, transfers: Iterable[Any]) -> int:
        """Start transfers up to the first request that is rejected; return their number.  Raises OSError for none."""
        count = 0
        for transfer in transfers:
            requests = list(_requests(transfer, start))
            accepted = next((index for index in range(len(requests)) if self._is_rejected()), len(requests))
            if accepted:
                count += 1
                submission = _Submission(transfer, accepted, 0 if accepted == len(requests) else errno.EAGAIN)
                for offset, buffer in requests[:accepted]:
                    self._start(fd, submission, offset, buffer)
            if not accepted or accepted < len(requests):
                break
        if not count:
            raise error(errno.EAGAIN)
        return count

    def completed(self) -> list[tuple[Any, int]]:
        """Return each finished transfer with its errno, or 0."""
        ended = self._ended
        self._ended = []
        return ended

    def _is_rejected(self) -> bool:
        rate = self._adapter.aio_refusal_rate
        return rate > 0 and self._random.random() < rate

    def _start(self, fd: int, submission: _Submission, offset: int, buffer: memoryview) -> None:
        transfer = submission.transfer
        if not transfer.writes:
            self._adapter.start_read(fd, buffer, offset, partial(self._request_ended, submission, set()))
            return
        pages = {(fd, page) for page in range(offset // PAGE, (offset + len(buffer)) // PAGE)}
        assert not pages & self._being_written, f"two writes at {offset} are in flight"
        self._being_written |= pages
        self._adapter.start_write(fd, buffer, offset, transfer.durable, partial(self._request_ended, submission, pages))

    def _request_ended(self, submission: _Submission, pages: set[tuple[int, int]], number: int) -> None:
        self._being_written -= pages
        submission.error = number or submission.error
        submission.pending -= 1
        if not submission.pending:
            self._ended.append((submission.transfer, submission.error))
            self._signal.notify()


class _Submission:
    """A transfer, with the number of its requests in flight and its errno so far."""

    def __init__(self, transfer: Any, pending: int, error: int) -> None:
        self.transfer = transfer
        self.pending = pending
        self.error = error


def _requests(transfer: Any, start: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the offset and the buffer of each request.

    A durable write is split into pages, which reach the medium in any order.
    """
    size = PAGE if transfer.durable else REQUEST_MAX
    for offset, buffer in transfer.spans:
        for at in range(0, len(buffer), size):
            yield start + offset + at, memoryview(buffer)[at : at + size]
