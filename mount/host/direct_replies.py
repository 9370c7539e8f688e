"""Replies to reads that bypass the page cache, written by a process for each user (docs/design.md#trust).

The write of such a reply, even of an error, locks the pages of the caller's buffer (`fuse_release_user_pages`).  If
they map a file, the caller can keep them locked for ever, and no signal ends that wait.
"""

from __future__ import annotations

import mmap
import os
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

import trio

from scoutfs.format.checksum import Buffer
from scoutfs.host import linux
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import reply_writer
from scoutfs.mount.host.programs import reap, spawn
from scoutfs.mount.host.reply_writer import SLOT_SIZE, SLOTS, reply_in
from scoutfs.mount.host.threads import in_own_thread

WRITERS_MAX = 64
"""Number of processes from which further users, except root, share one."""
BACKLOG_MAX = 16 << 20
"""Bytes of replies without a slot from which the reads of a user wait."""
IDLE_TIMEOUT = 10.0
"""Seconds without a reply after which a process ends."""
CHECK_INTERVAL = 0.5
"""Seconds between two checks of a process.  To wait for each of its answers would cost a task switch."""

Owner = tuple[int, bool]
"""User, and True for control files, which stay readable for a user whose other reads are blocked."""

_SHARED = -1, False


class DirectReplies:
    """Writers of the replies for the FUSE descriptor `fuse`, started when they are needed."""

    def __init__(self, fuse: int) -> None:
        self._fuse, self._writers = fuse, dict[Owner, _Writer]()

    async def read(self, owner: Owner, read: Callable[[], Awaitable[Buffer]]) -> Buffer:
        """Return the result of `read` once the writer of a user has room for it.

        Reserving the room in advance would let reads of offline data block all others of the user.
        """
        while True:
            while (writer := self._full_writer(owner)) is not None:
                # one at a time: if thousands woke together, all would read, and few would find room afterwards
                async with writer.turnstile:
                    if writer.backlog >= BACKLOG_MAX:
                        await writer.drained.wait()
            data = await read()
            if self._full_writer(owner) is None:
                return data

    def send(self, owner: Owner, request: Request, header: bytes, data: Buffer) -> None:
        """Have a reply written.  Does not block, and keeps no reference to `data`."""
        key = self._key(owner)
        if key not in self._writers:
            self._writers[key] = _Writer(self._fuse)
            trio.lowlevel.spawn_system_task(self._writers[key].run, lambda: self._writers.pop(key))
        self._writers[key].add(request, header, data)

    def pending(self) -> list[Request]:
        """Return the requests whose replies are being written.  The kernel keeps their files open until that ends."""
        return [request for writer in self._writers.values() for request in writer.pending()]

    @property
    def is_idle(self) -> bool:
        """True if all replies are written."""
        return not any(writer.pending() or writer.backlog for writer in self._writers.values())

    def _key(self, owner: Owner) -> Owner:
        return owner if not owner[0] or owner in self._writers or len(self._writers) < WRITERS_MAX else _SHARED

    def _full_writer(self, owner: Owner) -> _Writer | None:
        writer = self._writers.get(self._key(owner))
        return writer if writer is not None and writer.backlog >= BACKLOG_MAX else None


class _Writer:
    """Process that runs `reply_writer`, the memory that it shares, and the replies that wait for a slot in that."""

    def __init__(self, fuse: int) -> None:
        self._fuse, self._pid, self._used_at = fuse, 0, 0.0
        self._socket: socket.socket
        self._memory = memoryview(b"")
        self._free, self._busy, self._waiting = list[int](), dict[int, Request](), deque[tuple[Request, bytes]]()
        self._pause = trio.CancelScope()
        self.backlog, self.drained = 0, trio.Event()
        self.turnstile = trio.Lock()

    def add(self, request: Request, header: bytes, data: Buffer) -> None:
        self._used_at = trio.current_time()
        self.pending()
        if self._free and not self._waiting:
            self._pass_on(request, header, data)
        else:
            self._waiting.append((request, header + data))
            self.backlog += len(header) + len(data)
            self._pause.cancel()

    def pending(self) -> Iterable[Request]:
        """Free the slots of the replies that are written; return the requests in the others."""
        if self._busy:
            with suppress(OSError):  # `run` gets the error again
                self._take_slots_back()
        return self._busy.values()

    async def run(self, when_done: Callable[[], object]) -> None:
        """Have replies written; call `when_done` as soon as no further one may be added."""
        with suppress(OSError):
            self._socket, other = socket.socketpair()
            with self._socket:
                with other, open(linux.memfd_create("replies"), "wb") as file:
                    file.truncate(SLOTS * SLOT_SIZE)
                    self._memory = memoryview(mmap.mmap(file.fileno(), 0))
                    self._pid = spawn(reply_writer, other.fileno(), self._fuse, file.fileno())
                await self._feed()
        # No process can be started, or it was killed.  The kernel ignores a reply that it has already.
        unconfirmed = [reply_in(self._memory, slot) for slot in self._busy]
        self._free, self._busy = [], {}
        while unconfirmed or self._waiting:
            reply = unconfirmed.pop() if unconfirmed else self._next()[1]
            with suppress(OSError):
                await in_own_thread(partial(os.write, self._fuse, reply))
        when_done()
        while self._pid and not reap(self._pid):
            await trio.sleep(CHECK_INTERVAL)

    async def _feed(self) -> None:
        """Pass replies to the process until it is idle.  Raises OSError if it has ended."""
        self._free = list(range(SLOTS))
        while self._busy or self._waiting or trio.current_time() < self._used_at + IDLE_TIMEOUT:
            while self._waiting and self._free:
                self._pass_on(*self._next(), b"")
            with trio.move_on_after(CHECK_INTERVAL) as self._pause:
                await (trio.lowlevel.wait_readable(self._socket) if self._waiting else trio.sleep_forever())
            self._take_slots_back()

    def _next(self) -> tuple[Request, bytes]:
        request, reply = self._waiting.popleft()
        self.backlog -= len(reply)
        if not self._waiting:
            self.drained.set()
            self.drained = trio.Event()
        return request, reply

    def _pass_on(self, request: Request, header: bytes, data: Buffer) -> None:
        slot = self._free.pop()
        self._busy[slot] = request
        start = slot * SLOT_SIZE + len(header)
        self._memory[slot * SLOT_SIZE : start] = header
        self._memory[start : start + len(data)] = data
        try:
            self._socket.send(bytes([slot]))
        except OSError:
            self._socket.shutdown(socket.SHUT_RDWR)  # for `run` to notice

    def _take_slots_back(self) -> None:
        with suppress(BlockingIOError):
            if not (slots := self._socket.recv(SLOTS, socket.MSG_DONTWAIT)):
                raise BrokenPipeError
            for slot in slots:
                del self._busy[slot]
            self._free += slots
            if self._waiting:
                self._pause.cancel()
