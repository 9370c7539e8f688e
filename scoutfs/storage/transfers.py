"""Reads and writes of file data that the event loop starts, many at a time (docs/design.md#speed).

A transfer has two attempts.  The first one is Linux AIO that must not block.  It counts only if it has transferred all
bytes under a valid lease.  In every other case the second one makes the blocking calls of `Device` in a thread, and so
has their rules for errors and for the lease.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Sequence
from functools import partial

import outcome
import trio
from trio.lowlevel import Abort

from scoutfs.format.checksum import Buffer
from scoutfs.host.workers import start_in_thread
from scoutfs.storage.aio import Context
from scoutfs.storage.device import SCATTERED_MAX, AlignedBuffers, Device, DeviceError, is_aligned

READS_MAX = 80
"""Maximum number of reads in flight, including those that nobody waits for any more: a device may hang."""


class Transfer:
    """Reads or writes that end together.  Their memory must not be used otherwise before `has_ended`.

    error: the reason if they have failed
    queue: ends them in `collect`; None outside of the first attempt
    """

    __slots__ = ("_waiter", "blocking", "cancelled", "error", "has_ended", "queue", "spans", "then", "writes")

    def __init__(self, spans: Sequence[tuple[int, Buffer]], blocking: Callable[[], None], *, writes: bool) -> None:
        self.spans, self.blocking, self.writes = spans, blocking, writes
        self.has_ended = False
        self.queue: Transfers | None = None
        self.error: BaseException | None = None
        self.then: Callable[[], None] | None = None
        self.cancelled: list[object] = []
        self._waiter: trio.lowlevel.Task | None = None

    def cancel(self) -> None:
        """Give up what has not reached the device yet."""
        self.cancelled.append(self)

    async def wait(self) -> None:
        """Wait for the end; no checkpoint if it has ended.  Raises DeviceError.

        A cancelled read is left behind.  A cancelled write is awaited: nothing must reach the device unnoticed.
        """
        while not self.has_ended:
            self._waiter = trio.lowlevel.current_task()
            self._waiter.custom_sleep_data = self
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        if self.error is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            raise self.error

    def detach(self) -> None:
        """Take over a `wait` that trio has not seen yet; the `custom_sleep_data` of its task is this transfer.

        The caller resumes the coroutine, at any time and in any task (docs/design.md#speed).
        """
        assert self._waiter is not None
        self._waiter.custom_sleep_data = None
        self._waiter = None

    def end(self, error: BaseException | None) -> None:
        """Record the result."""
        self.has_ended, self.error, self.queue = True, error, None
        if error is None and self.then is not None:
            self.then()
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    def _abort(self, raise_cancel: object) -> Abort:
        self.cancel()
        if self.writes:
            return Abort.FAILED
        self._waiter = None
        return Abort.SUCCEEDED


class Transfers:
    """Transfers of one device.  To be used in one event loop.

    Offsets and lengths are those of `Device`; memory for reads is that of `Device.read_into`.
    """

    def __init__(self, device: Device) -> None:
        self._device, self._lease, self._pending = device, device.lease, device.health.pending
        self._fd = device.aio_descriptor
        self._context: Context[Transfer] | None = None
        self._buffers = AlignedBuffers(kept_per_size=2)
        self._reads = 0
        self._queued: list[Transfer] = []
        self._batch: list[Transfer] | None = None

    def read(self, spans: Sequence[tuple[int, memoryview]], then: Callable[[], None] | None = None) -> Transfer:
        """Start to fill each buffer with the bytes at its offset; `then` is called when that has succeeded."""
        transfer = Transfer(spans, partial(self._read, spans), writes=False)
        transfer.then = then
        if not spans:
            transfer.end(None)
        elif self._reads < READS_MAX:
            self._reads += 1
            self._start(transfer)
        else:
            self._queued = [other for other in (*self._queued, transfer) if not other.cancelled]
        return transfer

    async def write(self, extents: Sequence[tuple[int, Sequence[Buffer]]]) -> None:
        """Write the concatenated parts at each offset; they must not change meanwhile.  Raises DeviceError."""
        await trio.lowlevel.checkpoint_if_cancelled()
        spans, copy = ([], None) if self._fd is None else self._aligned(extents)
        transfer = Transfer(spans, partial(self.write_blocking, extents), writes=True)
        self._start(transfer)
        await transfer.wait()
        if copy is not None:
            self._buffers.give(copy)

    def write_blocking(self, extents: Sequence[tuple[int, Sequence[Buffer]]]) -> None:
        """Make only the second attempt of `write`, in a thread."""
        for offset, parts in extents:
            self._device.write(offset, *parts)

    def _aligned(
        self, extents: Sequence[tuple[int, Sequence[Buffer]]]
    ) -> tuple[list[tuple[int, Buffer]], memoryview | None]:
        """Return the spans of a write in aligned memory, and the buffer with those parts that had to be copied."""
        spans: list[tuple[int, Buffer]] = []
        copied = []
        for offset, parts in extents:
            if all(len(part) >= SCATTERED_MAX and is_aligned(part) for part in parts):
                for part in parts:
                    spans.append((offset, part))
                    offset += len(part)
            else:
                copied.append((offset, parts))
        if not copied:
            return spans, None
        try:
            copy, end = self._buffers.take(sum(len(part) for _, parts in copied for part in parts)), 0
        except OSError:
            return [], None
        for offset, parts in copied:
            start = end
            for part in parts:
                copy[end : end + len(part)] = part
                end += len(part)
            spans.append((offset, copy[start:end]))
        return spans, copy

    # -- the first attempt ---------------------------------------------------------------------------------------------

    def plug(self) -> None:
        """Hold new transfers back until `unplug`, which must follow without a checkpoint: the device is woken once."""
        self._batch = []

    def unplug(self) -> None:
        """Submit the transfers that were held back."""
        batch, self._batch = self._batch, None
        self._submit(batch or [])

    def fileno(self) -> int:
        """Return the descriptor that is readable when `collect` has work.  Only for the `queue` of a transfer."""
        assert self._context is not None
        return self._context.fd

    def collect(self) -> None:
        """End the transfers that the device has completed.  Only for the `queue` of a transfer."""
        assert self._context is not None
        for transfer, error in self._context.completed():
            del self._pending[id(transfer)]
            # without a lease, the blocks may have belonged to another file by the time of a read
            if error or not (transfer.writes or self._is_leased()):
                self._retry(transfer, error)
            else:
                self._end(transfer, None)

    def _start(self, transfer: Transfer) -> None:
        if not self._can_submit(transfer):
            self._retry(transfer, errno.EAGAIN)
            return
        transfer.queue = self
        if self._batch is None:
            self._submit([transfer])
        else:
            self._batch.append(transfer)

    def _can_submit(self, transfer: Transfer) -> bool:
        try:
            if self._fd is None or not all(self._device.reaches(at + len(memory)) for at, memory in transfer.spans):
                return False
            if self._context is None:
                self._context = Context()
                trio.lowlevel.spawn_system_task(self._reap)
        except (OSError, DeviceError):
            return False
        return True

    def _submit(self, transfers: list[Transfer]) -> None:
        """Pass transfers to the kernel; each one that it refuses gets its second attempt."""
        while transfers:
            count, error = 0, errno.EAGAIN
            if self._fd is not None and self._context is not None and self._is_leased():
                try:
                    count = self._context.submit(self._fd, self._device.start, transfers)
                except OSError as refusal:
                    error = refusal.errno or error
            now = time.monotonic()
            for transfer in transfers[:count]:
                self._pending[id(transfer)] = now
            if not count:
                self._retry(transfers[0], error)
            del transfers[: count or 1]

    async def _reap(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self.fileno())
            self.collect()

    def _is_leased(self) -> bool:
        return self._lease is None or self._lease.is_valid()

    # -- the second attempt --------------------------------------------------------------------------------------------

    def _retry(self, transfer: Transfer, error: int) -> None:
        transfer.queue = None
        if error == errno.EOPNOTSUPP:
            self._fd = None  # the driver may always block
        if transfer.cancelled:
            self._end(transfer, DeviceError(self._device.path, "the transfer was cancelled", errno.EINTR))
            return

        def ended(result: outcome.Outcome[None]) -> None:
            self._end(transfer, result.error if isinstance(result, outcome.Error) else None)

        start_in_thread(transfer.blocking, ended, transfer.cancelled)

    def _read(self, spans: Sequence[tuple[int, memoryview]]) -> None:
        for offset, buffer in spans:
            self._device.read_into(offset, buffer)

    def _end(self, transfer: Transfer, error: BaseException | None) -> None:
        transfer.end(error)
        if not transfer.writes:
            self._queued = self._queued and [other for other in self._queued if not other.cancelled]
            if self._queued:
                self._start(self._queued.pop(0))
            else:
                self._reads -= 1
