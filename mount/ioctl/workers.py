"""Worker processes that access the memory and descriptors of ioctl(2) callers.

A caller can stall a page fault during a copy forever.  If a thread of the mount process did the copy, it could be
neither cancelled nor killed, and it would keep the devices open, so the node could not be fenced.  A worker holds none
of the node's resources, and stops copying once SIGKILL is pending.
"""

import ctypes
import errno
import marshal
import mmap
import os
import select
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from scoutfs.format.checksum import Buffer
from scoutfs.host import linux
from scoutfs.mount.callers import ioctl_worker
from scoutfs.mount.host.programs import reap, spawn
from scoutfs.storage.device import ALIGNMENT

SHORT_WAIT_MS = 1
"""Milliseconds to block the event loop for a worker's reply.  Most jobs take less time than suspending a request."""
BUSY_TIMEOUT = 0.01
"""Seconds that a job waits for a busy worker before starting another worker."""
IDLE_MAX = 2
"""Maximum number of idle workers to keep.  Each one uses 10 MiB."""
ALIGNED_MIN = 1 << 17
"""Minimum size in bytes at which an aligned copy is worth the memory wasted on padding."""


class Worker:
    """A worker process that runs `ioctl_worker.serve`.  Data is copied through the buffer `shared`.  Raises OSError."""

    def __init__(self) -> None:
        self._socket, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other, open(linux.memfd_create("ioctl"), "wb") as memory:
            memory.truncate(ioctl_worker.SHARED_SIZE)
            self.shared = mmap.mmap(memory.fileno(), ioctl_worker.SHARED_SIZE)
            self._pid = spawn(ioctl_worker, other.fileno(), memory.fileno())
        self._answered = select.poll()
        self._answered.register(self._socket, select.POLLIN)
        self.is_ready = True
        """False from the time a job is sent until its reply arrives."""

    async def run(self, *job: Any) -> Any:
        """Run a job in the worker and return its result.  Raises the job's OSError, or EIO if the worker exits."""
        self.is_ready = False
        try:
            self._socket.send(marshal.dumps(job))
            if not self._answered.poll(SHORT_WAIT_MS):
                await trio.lowlevel.wait_readable(self._socket)
            answer = self._socket.recv(ioctl_worker.MESSAGE_MAX)
        except ConnectionError:
            # The worker exited before it read the job.
            answer = b""
        if not answer:
            raise OSError(errno.EIO, "an ioctl worker has exited")
        self.is_ready = True
        number, result = marshal.loads(answer)
        if number:
            raise OSError(number, os.strerror(number))
        return result

    def copied(self, size: int) -> Buffer:
        """Return a copy of the first `size` bytes of the shared buffer.  Large copies are aligned for direct I/O."""
        if size < ALIGNED_MIN:
            return self.shared[:size]
        memory = bytearray(size + ALIGNMENT)
        start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % ALIGNMENT
        copy = memoryview(memory)[start : start + size]
        copy[:] = memoryview(self.shared)[:size]
        return copy.toreadonly()

    def is_alive(self) -> bool:
        """Return True if the process is still running.  The worker must be idle."""
        return not self._answered.poll(0)

    def kill(self, when_ended: Callable[[], None] = lambda: None) -> None:
        """Send SIGKILL to the worker, and call `when_ended` once it has exited."""
        os.kill(self._pid, signal.SIGKILL)
        trio.lowlevel.spawn_system_task(self._reap, when_ended)

    async def _reap(self, when_ended: Callable[[], None]) -> None:
        with self._socket, self.shared:
            # The socket closes when the process exits.  A late reply may arrive first.
            with suppress(OSError):
                while True:
                    await trio.lowlevel.wait_readable(self._socket)
                    if not self._socket.recv(ioctl_worker.MESSAGE_MAX):
                        break
            when_ended()
            while not reap(self._pid):
                await trio.sleep(BUSY_TIMEOUT)


class Workers:
    """A node's pool of worker processes, which are started on demand."""

    def __init__(self) -> None:
        self._idle: list[Worker] = []
        self._turn = trio.Lock()
        self._returned = trio.lowlevel.ParkingLot()
        self._busy = 0

    async def take(self) -> Worker:
        """Return an idle or newly started worker, which must later be passed to `give_back`.  Raises OSError."""
        if not self._idle and self._busy:
            # Wait briefly for a busy worker, so that a burst of short jobs does not start one process per job.
            async with self._turn:
                with trio.move_on_after(0 if self._idle else BUSY_TIMEOUT):
                    await self._returned.park()
        while self._idle and not self._idle[-1].is_alive():
            self._idle.pop().kill()
        worker = self._idle.pop() if self._idle else Worker()
        self._busy += 1
        return worker

    def give_back(self, worker: Worker, when_free: Callable[[], None]) -> None:
        """Return a worker to the pool, or kill it if its job is unfinished or the pool is full.

        `when_free` is called once the worker is idle or has exited.
        """
        self._busy -= 1
        if worker.is_ready and len(self._idle) < IDLE_MAX:
            self._idle.append(worker)
            self._returned.unpark()
            when_free()
        else:
            worker.kill(when_free)

    def kill_idle(self) -> None:
        """Kill the idle workers, once the node gets no more requests."""
        while self._idle:
            self._idle.pop().kill()
