"""Worker processes that reach into the callers of ioctl(2).

A caller can stall the page fault of a copy for ever.  A thread of the mount could then neither be cancelled nor killed,
and would keep the devices open, so that the mount could not be fenced.  A worker holds nothing of the mount, and copies
nothing further once it has SIGKILL pending.
"""

from __future__ import annotations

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
from scoutfs.mount.host import callers
from scoutfs.mount.host.programs import reap, spawn
from scoutfs.storage.device import ALIGNMENT

SHORT_WAIT_MS = 1
"""Time for which the event loop itself waits for a worker: most jobs take less time than suspending a request."""
BUSY_TIMEOUT = 0.01
"""Seconds for which a job waits for a busy worker before it starts another one."""
IDLE_MAX = 2
"""Number of workers that are kept without a job; each takes 10 MiB."""
ALIGNED_MIN = 1 << 17
"""Size in bytes from which an aligned copy is worth the memory that it wastes."""


class Worker:
    """Process that runs `callers.serve`.  `shared` is the memory for copies.  Raises OSError."""

    def __init__(self) -> None:
        self._socket, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other, open(linux.memfd_create("ioctl"), "wb") as memory:
            memory.truncate(callers.SHARED_SIZE)
            self.shared = mmap.mmap(memory.fileno(), callers.SHARED_SIZE)
            self._pid = spawn(callers, other.fileno(), memory.fileno())
        self._answered = select.poll()
        self._answered.register(self._socket, select.POLLIN)
        self.is_ready = True
        """False while a job has no answer."""

    async def run(self, *job: Any) -> Any:
        """Return the result of a job, or raise its OSError; EIO if the worker ends."""
        self.is_ready = False
        try:
            self._socket.send(marshal.dumps(job))
            if not self._answered.poll(SHORT_WAIT_MS):
                await trio.lowlevel.wait_readable(self._socket)
            answer = self._socket.recv(callers.MESSAGE_MAX)
        except ConnectionError:
            # it has ended before it read the job
            answer = b""
        if not answer:
            raise OSError(errno.EIO, "an ioctl worker has exited")
        self.is_ready = True
        number, result = marshal.loads(answer)
        if number:
            raise OSError(number, os.strerror(number))
        return result

    def copied(self, size: int) -> Buffer:
        """Return a copy of the first `size` bytes of `shared`; a device can write a large one from where it is."""
        if size < ALIGNED_MIN:
            return self.shared[:size]
        memory = bytearray(size + ALIGNMENT)
        start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % ALIGNMENT
        copy = memoryview(memory)[start : start + size]
        copy[:] = memoryview(self.shared)[:size]
        return copy.toreadonly()

    def is_alive(self) -> bool:
        """Return False if a worker without a job has ended."""
        return not self._answered.poll(0)

    def kill(self, when_ended: Callable[[], None] = lambda: None) -> None:
        """Send SIGKILL, and call a function when the process has ended."""
        os.kill(self._pid, signal.SIGKILL)
        trio.lowlevel.spawn_system_task(self._reap, when_ended)

    async def _reap(self, when_ended: Callable[[], None]) -> None:
        with self._socket, self.shared:
            # the socket ends with the process; an answer may precede that
            with suppress(OSError):
                while True:
                    await trio.lowlevel.wait_readable(self._socket)
                    if not self._socket.recv(callers.MESSAGE_MAX):
                        break
            when_ended()
            while not reap(self._pid):
                await trio.sleep(BUSY_TIMEOUT)


class Workers:
    """Workers of one mount, started when they are needed."""

    def __init__(self) -> None:
        self._idle: list[Worker] = []
        self._turn, self._returned = trio.Lock(), trio.lowlevel.ParkingLot()
        self._busy = 0

    async def take(self) -> Worker:
        """Return a worker for `give_back`.  Raises OSError."""
        if not self._idle and self._busy:
            # a burst of short jobs must not start a process each
            async with self._turn:
                with trio.move_on_after(0 if self._idle else BUSY_TIMEOUT):
                    await self._returned.park()
        while self._idle and not self._idle[-1].is_alive():
            self._idle.pop().kill()
        worker = self._idle.pop() if self._idle else Worker()
        self._busy += 1
        return worker

    def give_back(self, worker: Worker, when_free: Callable[[], None]) -> None:
        """Take a worker back, and kill it if its job has not ended.  Call `when_free` once it is not blocked."""
        self._busy -= 1
        if worker.is_ready and len(self._idle) < IDLE_MAX:
            self._idle.append(worker)
            self._returned.unpark()
            when_free()
        else:
            worker.kill(when_free)
