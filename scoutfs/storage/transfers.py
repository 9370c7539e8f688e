"""Concurrent reads and writes of file data, started from the event loop (docs/internals/design.md#speed).

A transfer gets up to two attempts.  The first uses non-blocking Linux AIO, and succeeds only if all bytes are
transferred under a valid lease.  Otherwise the second attempt makes the blocking calls of `Device` in a thread, which
handle errors and the lease in the usual way.

No transfer may end up in a reference cycle.  Python's garbage collector counts objects, not bytes, so it would let
gigabytes of buffers pile up.
"""

import errno
import time
from collections.abc import Callable, Sequence
from functools import partial

import outcome
import trio
from trio.lowlevel import Abort

from scoutfs.errors import ScoutfsError
from scoutfs.format.checksum import Buffer
from scoutfs.host.workers import start_in_thread
from scoutfs.storage.aio import Context
from scoutfs.storage.device import SCATTERED_MAX, AlignedBuffers, Device, DeviceError, is_aligned

READS_MAX = 80
"""Maximum number of reads in flight.  Abandoned reads count too, because they would pile up on a hung device."""

_reapers = trio.lowlevel.RunVar[tuple[trio.CancelScope, ...]]("reapers", ())
"""The scopes of the tasks that collect completed transfers, one for each queue of the event loop."""


def start_collecting(fd: int, collect: Callable[[], None]) -> None:
    """Start a task that calls `collect` whenever the descriptor of an AIO queue is readable."""

    async def reap() -> None:
        with scope:
            while True:
                await trio.lowlevel.wait_readable(fd)
                collect()

    scope = trio.CancelScope()
    _reapers.set((*_reapers.get(), scope))
    trio.lowlevel.spawn_system_task(reap)


def stop_collecting() -> None:
    """End the tasks of all existing queues, which would keep a fenced node in memory.  Its I/O must have ended."""
    for scope in _reapers.get():
        scope.cancel()
    _reapers.set(())


class Transfer:
    """A group of reads or of writes that complete as a unit.  Do not touch its buffers until `has_ended` is True.

    spans: the (device offset, buffer) pairs for the AIO attempt
    blocking: function that performs the transfer with blocking calls, as the second attempt
    error: the exception, if the transfer failed
    then: callback to run on success
    durable: True for a write that succeeds only when its bytes are on stable storage
    failed_flushes: value of `Health.failed_flushes` at the start of a durable write
    report_end: callback of `Transfers.start_durable_write`; None for all other transfers
    cancelled: non-empty once the transfer is cancelled; a list, so that the worker thread can share it
    release: the result of `SystemIO.admit_write` during the AIO attempt of a write, otherwise None
    queue: the `Transfers` whose `collect` will complete this transfer; None except during the AIO attempt
    """

    durable = False
    failed_flushes = 0
    report_end: Callable[[bool], None] | None = None
    release: Callable[[], None] | None = None

    def __init__(self, spans: Sequence[tuple[int, Buffer]], blocking: Callable[[], None], *, writes: bool) -> None:
        self.spans = spans
        self.blocking = blocking
        self.writes = writes
        self.has_ended = False
        self.queue: Transfers | None = None
        self.error: BaseException | None = None
        self.then: Callable[[], None] | None = None
        self.cancelled: list[object] = []
        self._waiter: trio.lowlevel.Task | None = None

    def cancel(self) -> None:
        """Cancel any I/O that has not yet been submitted to the device."""
        self.cancelled.append(True)

    async def wait(self) -> None:
        """Wait for the transfer to complete; this is not a checkpoint if it already has.  Raises DeviceError.

        On cancellation, a read is abandoned.  A write is still awaited, so that it cannot reach the device later
        without the caller's knowledge.  The exception is a write with `report_end`, which continues without the caller.
        """
        while not self.has_ended:
            self._waiter = trio.lowlevel.current_task()
            self._waiter.custom_sleep_data = self
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        if self.error is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            # The traceback will refer to this transfer, so raising the stored error itself would create a cycle.
            raise self.error.without_traceback() if isinstance(self.error, ScoutfsError) else self.error

    def detach(self) -> None:
        """Detach the waiting coroutine from its trio task, so that the caller can resume the coroutine itself.

        Call this after the coroutine has suspended in `wait`, but before control returns to trio's scheduler.

        The caller finds this transfer in the task's `custom_sleep_data`.  It becomes responsible for resuming the
        coroutine, which it may do at any time and from any task (docs/internals/design.md#speed).
        """
        assert self._waiter is not None
        self._waiter.custom_sleep_data = None
        self._waiter = None

    def end(self, error: BaseException | None) -> None:
        """Record the result, run the callbacks, and wake the waiting task."""
        self.has_ended = True
        self.error = error
        self.queue = None
        if error is None and self.then is not None:
            self.then()
        if self.report_end is not None:
            self.report_end(error is None)
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    def _abort(self, raise_cancel: object) -> Abort:
        if self.report_end is None:
            self.cancel()
            if self.writes:
                return Abort.FAILED
        self._waiter = None
        return Abort.SUCCEEDED


class Transfers:
    """The queue of transfers for one device.  Must be used from a single event loop.

    Offsets and lengths must be aligned as for `Device`, and read buffers as for `Device.read_into`.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        self._lease = device.lease
        self._pending = device.health.pending
        self._fd = device.aio_descriptor  # None if the device cannot do AIO
        self._context: Context[Transfer] | None = None  # created on first use
        self._buffers = AlignedBuffers(kept_per_size=2)
        self._reads = 0  # number of reads in flight
        self._queued: list[Transfer] = []  # reads held back by READS_MAX
        self._batch: list[Transfer] | None = None  # transfers held back by `plug`; None while unplugged

    def read(self, spans: Sequence[tuple[int, memoryview]], then: Callable[[], None] | None = None) -> Transfer:
        """Start reading into each (offset, buffer) pair.  `then` is called once all reads have succeeded."""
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

    async def write(self, extents: Sequence[tuple[int, Sequence[Buffer]]], *, durable: bool = False) -> None:
        """Write each (offset, buffers) pair to the device.  Raises DeviceError.

        The buffers must not be modified until the write completes.

        durable: return only when these bytes are on stable storage; earlier writes still need a flush
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        transfer = self._new_write(extents, durable)
        self._start(transfer)
        await transfer.wait()

    def start_durable_write(
        self, extents: Sequence[tuple[int, Sequence[Buffer]]], report_end: Callable[[bool], None]
    ) -> Transfer:
        """Start a durable `write` that does not depend on any task, so that waiting for it can be cancelled.

        report_end: called after this method has returned, when the write has succeeded (True) or failed (False)
        """
        transfer = self._new_write(extents, True)
        transfer.report_end = report_end
        self._start(transfer)
        return transfer

    def write_blocking(self, extents: Sequence[tuple[int, Sequence[Buffer]]]) -> None:
        """Write like `write`, but with blocking calls instead of AIO.  Call this from a worker thread."""
        for offset, parts in extents:
            self._device.write(offset, *parts)

    def _new_write(self, extents: Sequence[tuple[int, Sequence[Buffer]]], durable: bool) -> Transfer:
        spans, copy = ([], None) if self._fd is None else self._aligned(extents)
        blocking = self._write_and_flush if durable else self.write_blocking
        transfer = Transfer(spans, partial(blocking, extents), writes=True)
        transfer.durable = durable
        transfer.failed_flushes = self._device.health.failed_flushes
        if copy is not None:
            transfer.then = partial(self._buffers.give, copy)
        return transfer

    def _aligned(
        self, extents: Sequence[tuple[int, Sequence[Buffer]]]
    ) -> tuple[list[tuple[int, Buffer]], memoryview | None]:
        """Convert a write to (offset, aligned buffer) pairs.  Return the pairs, and the bounce buffer or None."""
        spans: list[tuple[int, Buffer]] = []
        copied = []
        for offset, parts in extents:
            if min(map(len, parts)) >= SCATTERED_MAX and all(map(is_aligned, parts)):
                for part in parts:
                    spans.append((offset, part))
                    offset += len(part)
            else:
                copied.append((offset, parts))
        if not copied:
            return spans, None
        copied_size = sum(len(part) for _, parts in copied for part in parts)
        try:
            copy = self._buffers.take(copied_size)
        except OSError:
            return [], None
        end = 0
        for offset, parts in copied:
            start = end
            for part in parts:
                copy[end : end + len(part)] = part
                end += len(part)
            spans.append((offset, copy[start:end]))
        return spans, copy

    # -- the first attempt ---------------------------------------------------------------------------------------------

    def plug(self) -> None:
        """Hold back new transfers so that `unplug` submits them as one batch.

        The caller must not reach a trio checkpoint before it calls `unplug`.
        """
        self._batch = []

    def unplug(self) -> None:
        """Submit the transfers that were held back."""
        batch = self._batch
        self._batch = None
        self._submit(batch or [])

    def fileno(self) -> int:
        """Return a descriptor that is readable when `collect` has work.  Call this only through `Transfer.queue`."""
        assert self._context is not None
        return self._context.fd

    def collect(self) -> None:
        """Finish the transfers that the device has completed.  Call this only through `Transfer.queue`."""
        assert self._context is not None
        for transfer, error in self._context.completed():
            del self._pending[id(transfer)]
            _release(transfer)
            if transfer.durable:
                error = self._check_durable(transfer, error)
            # If the lease expired during a read, the blocks may have been reused for another file.  Read them again.
            if error or not (transfer.writes or self._is_leased()):
                self._retry(transfer, error)
            else:
                self._end(transfer, None)

    def _check_durable(self, transfer: Transfer, error: int) -> int:
        """Return the errno of a completed durable write, or 0 if its bytes are certain to be on stable storage.

        For a device without FUA, Linux performs an ordinary write and then flushes the whole cache.  So a failure may
        be that of a flush, which can lose the writes of others.  And a failed flush of another thread can lose this
        write just before its own flush, which then succeeds.
        """
        health = self._device.health
        if error not in (0, errno.EAGAIN, errno.EOPNOTSUPP):
            health.flush_failed()
        if not error and health.failed_flushes != transfer.failed_flushes:
            return errno.EIO
        return error

    def _start(self, transfer: Transfer) -> None:
        if not self._can_submit(transfer) or (transfer.writes and not self._admit(transfer)):
            self._retry(transfer, errno.EAGAIN)
            return
        transfer.queue = self
        if self._batch is None:
            self._submit([transfer])
        else:
            self._batch.append(transfer)

    def _admit(self, transfer: Transfer) -> bool:
        transfer.release = self._device.io.admit_write()
        return transfer.release is not None

    def _can_submit(self, transfer: Transfer) -> bool:
        try:
            end = max([at + len(memory) for at, memory in transfer.spans], default=0)
            if self._fd is None or not self._device.reaches(end):
                return False
            if self._context is None:
                if not self._is_leased():
                    return False
                self._context = Context()
                start_collecting(self._context.fd, self.collect)
        except OSError, DeviceError:
            return False
        return True

    def _submit(self, transfers: list[Transfer]) -> None:
        """Submit transfers with AIO.  Any that Linux rejects fall back to blocking calls."""
        while transfers:
            count = 0
            error = errno.EAGAIN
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

    def _is_leased(self) -> bool:
        return self._lease is None or self._lease.is_valid()

    # -- the second attempt --------------------------------------------------------------------------------------------

    def _retry(self, transfer: Transfer, error: int) -> None:
        transfer.queue = None
        _release(transfer)
        if error == errno.EOPNOTSUPP:
            self._fd = None  # The driver does not support non-blocking I/O, so stop trying AIO.
        if transfer.cancelled:
            self._end(transfer, DeviceError(self._device.path, "the transfer was cancelled", errno.EINTR))
            return

        def attempt() -> ScoutfsError | None:
            # The transfer stores the error, and a traceback would lead back to it through the frames of the thread.
            try:
                transfer.blocking()
            except ScoutfsError as failure:
                return failure.without_traceback()
            return None

        def ended(result: outcome.Outcome[ScoutfsError | None]) -> None:
            self._end(transfer, result.error if isinstance(result, outcome.Error) else result.unwrap())

        start_in_thread(attempt, ended, transfer.cancelled)

    def _read(self, spans: Sequence[tuple[int, memoryview]]) -> None:
        for offset, buffer in spans:
            self._device.read_into(offset, buffer)

    def _write_and_flush(self, extents: Sequence[tuple[int, Sequence[Buffer]]]) -> None:
        failures = self._device.health.failed_flushes
        self.write_blocking(extents)
        self._device.flush(since=failures)

    def _end(self, transfer: Transfer, error: BaseException | None) -> None:
        transfer.end(error)
        if not transfer.writes:
            if self._queued:
                self._queued = [other for other in self._queued if not other.cancelled]
            if self._queued:
                self._start(self._queued.pop(0))
            else:
                self._reads -= 1


def _release(transfer: Transfer) -> None:
    if transfer.release is not None:
        transfer.release()
        transfer.release = None
