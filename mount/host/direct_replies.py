"""Replies to direct reads, which are written by a separate process for each user (docs/internals/design.md#trust).

Writing the reply to a direct read, even an error reply, locks the pages of the caller's buffer
(`fuse_release_user_pages`).  If the buffer is a file mapping, the caller can keep those pages locked forever, and no
signal interrupts the wait.  The mount process therefore must not write such replies itself.
"""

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
from scoutfs.host.memory import AMPLE, scaled
from scoutfs.mount.callers.threads import in_own_thread
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import reply_writer
from scoutfs.mount.host.programs import reap, spawn
from scoutfs.mount.host.reply_writer import SLOT_SIZE, SLOTS, reply_in

# These three limits multiply, so they need more memory than others to reach their full sizes.
WRITERS_MAX = scaled(64, 4 * AMPLE)
"""Number of writer processes at which any additional users, except root, start to share a single one."""
SLOTS_USED = scaled(SLOTS, 2 * AMPLE)
"""Number of slots in the shared memory of a writer process that are used."""
BACKLOG_MAX = scaled(16 << 20, 2 * AMPLE)
"""Limit in bytes on the replies queued for one writer process.  Once it is reached, that user's reads wait."""
IDLE_TIMEOUT = 10.0
"""Seconds of inactivity after which a writer process exits."""
CHECK_INTERVAL = 0.5
"""Seconds between polls of a writer process.  Waiting for each acknowledgment instead would cost a task switch."""

Owner = tuple[int, bool]
"""The key of a writer process: (uid, True for control files).

Control files get a separate process, so that users can still read them while their other reads are blocked.
"""

_SHARED = -1, False


class DirectReplies:
    """The pool of processes that write replies to the FUSE descriptor `fuse`.  They are started on demand."""

    def __init__(self, fuse: int) -> None:
        self._fuse = fuse
        self._writers: dict[Owner, _Writer] = {}
        self._unwoken: dict[_Writer, None] = {}
        """Writers that have got replies since the last `flush`."""

    async def read(self, owner: Owner, read: Callable[[], Awaitable[Buffer]]) -> Buffer:
        """Call `read` once the writer process for `owner` has room for a reply, and return the data.

        If the writer fills up during the read, the read is repeated later.  Room is not reserved in advance, because
        reads of offline data could then block all the user's other reads.
        """
        while True:
            while (writer := self._full_writer(owner)) is not None:
                # Wake one reader at a time.  If thousands woke together, all would read but few would find room.
                async with writer.turnstile:
                    if writer.backlog >= BACKLOG_MAX:
                        await writer.drained.wait()
            data = await read()
            if self._full_writer(owner) is None:
                return data
            del data  # or each waiting read would keep a buffer alive

    def send(self, owner: Owner, request: Request, header: bytes, data: Buffer) -> None:
        """Queue a reply for the owner's writer process.  Does not block, and keeps no reference to `data`."""
        self.queue(owner, request, header, data)
        self.flush()

    def queue(self, owner: Owner, request: Request, header: bytes, data: Buffer) -> None:
        """Like `send`, but the process is woken only by `flush`, which must follow before any checkpoint."""
        key = self._key(owner)
        writer = self._writers.get(key)
        if writer is None:
            writer = self._writers[key] = _Writer(self._fuse)
            trio.lowlevel.spawn_system_task(writer.run, partial(self._writers.pop, key))
        writer.add(request, header, data)
        self._unwoken[writer] = None

    def flush(self) -> None:
        """Wake the processes for the replies of `queue`."""
        while self._unwoken:
            self._unwoken.popitem()[0].flush()

    def has_room(self, owner: Owner) -> bool:
        """Return False if a user's reads have to wait for their writer process."""
        return self._full_writer(owner) is None

    def pending(self) -> list[Request]:
        """Return the requests whose replies are still being written.  The kernel keeps their files open until then."""
        return [request for writer in self._writers.values() for request in writer.pending()]

    @property
    def is_idle(self) -> bool:
        """True if all replies have been written."""
        return not any(writer.pending() or writer.backlog for writer in self._writers.values())

    def _key(self, owner: Owner) -> Owner:
        is_root = owner[0] == 0
        if is_root or owner in self._writers or len(self._writers) < WRITERS_MAX:
            return owner
        return _SHARED

    def _full_writer(self, owner: Owner) -> _Writer | None:
        writer = self._writers.get(self._key(owner))
        return writer if writer is not None and writer.backlog >= BACKLOG_MAX else None


class _Writer:
    """One `reply_writer` process, with its shared memory and the replies that are waiting for a free slot in it."""

    def __init__(self, fuse: int) -> None:
        self._fuse = fuse
        self._pid = 0
        self._used_at = 0.0
        """Time at which the most recent reply was added."""
        self._socket: socket.socket
        self._memory = memoryview(b"")
        self._free: list[int] = []
        """Numbers of the unused slots in the shared memory."""
        self._busy: dict[int, Request] = {}
        """The request in each slot whose reply the process has not yet acknowledged."""
        self._unsent = bytearray()
        """Numbers of the busy slots that the process has not been told of."""
        self._waiting: deque[tuple[Request, bytes]] = deque()
        """Replies that are waiting for a free slot, oldest first."""
        self._pause = trio.CancelScope()
        """The scope in which `_feed` sleeps.  Cancelling it wakes `_feed` early."""
        self.backlog = 0
        """Total size in bytes of the replies that are waiting for a slot."""
        self.drained = trio.Event()
        """Event that is set, and then replaced, whenever the last waiting reply leaves the queue."""
        self.turnstile = trio.Lock()
        """Lock that makes the reads which are waiting for room continue one at a time."""

    def add(self, request: Request, header: bytes, data: Buffer) -> None:
        if not self._free:  # saves a system call for most replies
            self.pending()
            self._pass_on_waiting()
        if self._free and not self._waiting:
            self._pass_on(request, header, data)
        else:
            self._waiting.append((request, header + data))
            self.backlog += len(header) + len(data)
            self._pause.cancel()

    def flush(self) -> None:
        """Tell the process of the slots that have been filled."""
        self._used_at = trio.current_time()
        if self._unsent:
            try:
                self._socket.send(self._unsent)
            except OSError:
                self._socket.shutdown(socket.SHUT_RDWR)  # so that `run` notices the failure
            self._unsent.clear()

    def pending(self) -> Iterable[Request]:
        """Free the slots whose replies have been written, and return the requests that still occupy a slot."""
        if self._busy:
            with suppress(OSError):  # `run` gets the error again
                self._take_slots_back()
        return self._busy.values()

    async def run(self, when_done: Callable[[], object]) -> None:
        """Start the writer process and feed it replies until it is idle.

        `when_done` is called at the end, after which `add` must not be called.
        """
        with suppress(OSError):
            self._socket, other = socket.socketpair()
            with self._socket:
                with other, open(linux.memfd_create("replies"), "wb") as file:
                    file.truncate(SLOTS * SLOT_SIZE)
                    self._memory = memoryview(mmap.mmap(file.fileno(), 0))
                    self._pid = spawn(reply_writer, other.fileno(), self._fuse, file.fileno())
                await self._feed()
        # If replies remain, the process could not be started or was killed, so write them from a thread instead.  Some
        # may have been written already, but the kernel ignores duplicates.
        unconfirmed = [reply_in(self._memory, slot) for slot in self._busy]
        self._free = []
        self._busy = {}
        while unconfirmed or self._waiting:
            reply = unconfirmed.pop() if unconfirmed else self._next()[1]
            with suppress(OSError):
                await in_own_thread(partial(os.write, self._fuse, reply))
        when_done()
        while self._pid and not reap(self._pid):
            await trio.sleep(CHECK_INTERVAL)

    async def _feed(self) -> None:
        """Pass replies to the process until it has been idle for `IDLE_TIMEOUT`.  Raises OSError if it has exited."""
        self._free = list(range(SLOTS_USED))
        while self._busy or self._waiting or trio.current_time() < self._used_at + IDLE_TIMEOUT:
            if self._waiting:
                self._pass_on_waiting()
                self.flush()
            with trio.move_on_after(CHECK_INTERVAL) as self._pause:
                if self._waiting:
                    await trio.lowlevel.wait_readable(self._socket)
                else:
                    await trio.sleep_forever()
            self._take_slots_back()

    def _pass_on_waiting(self) -> None:
        while self._waiting and self._free:
            self._pass_on(*self._next(), b"")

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
        self._unsent.append(slot)

    def _take_slots_back(self) -> None:
        with suppress(BlockingIOError):
            slots = self._socket.recv(SLOTS, socket.MSG_DONTWAIT)
            if not slots:
                raise BrokenPipeError
            for slot in slots:
                del self._busy[slot]
            self._free += slots
            if self._waiting:
                self._pause.cancel()
