"""A FUSE connection to pyfuse3 inside this process, over a pair of sockets (docs/internals/design.md#control-files).

pyfuse3 runs in the node's event loop, and writes its replies with a blocking call.  If its socket were full, the node
would stop forever.  So `collect` empties the socket before each reply, and no reply is longer than `REPLY_MAX`.
"""

import errno
import itertools
import os
import socket
import struct
from contextlib import suppress
from weakref import WeakValueDictionary

import pyfuse3
import trio

from scoutfs.host.waiting import Promptly
from scoutfs.mount.fuse.init_flags import DO_READDIRPLUS, MAJOR

REPLY_MAX = 32 << 10
"""Maximum number of bytes of file contents or directory entries in one reply."""
QUEUED_BYTES = 8 << 10
"""Size of the buffer for requests.  It takes the largest write, but so few requests that nobody queues far ahead."""
MAX_TASKS = 1 << 20
"""Maximum number of pyfuse3's tasks.  It must never be reached, or requests that wait would hold up all others."""

_INIT = 26
_MINOR = 13
"""The last version of the protocol for which libfuse does not use splice(2)."""
_IN_HEADER = struct.Struct("=IIQQ16x")
_OUT_HEADER = struct.Struct("=IiQ")


class ControlRelay:
    """The kernel's end of the connection.  pyfuse3 has only one in a process, so only one `run` may be in progress."""

    def __init__(self) -> None:
        self._socket: socket.socket
        self._numbers = itertools.count(1)
        self._unanswered: dict[int, trio.Event] = {}
        self._replies: dict[int, bytes] = {}
        self._sending = Promptly(trio.Lock())
        self._turns = WeakValueDictionary[object, Promptly]()
        """Locks by which the users take turns at `_sending`, and the files of each user do."""

    async def run(self, filesystem: pyfuse3.Operations, task_status: trio.TaskStatus[None]) -> None:
        """Let pyfuse3 serve `filesystem` until cancelled.  Each of its handlers must call `collect` as it ends."""
        self._socket, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, QUEUED_BYTES)
        other.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * REPLY_MAX)
        pyfuse3.init(filesystem, f"/dev/fd/{other.detach()}", set())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pyfuse3.main, 1, MAX_TASKS)
                offer = struct.pack("=4I", MAJOR, _MINOR, 0, DO_READDIRPLUS)
                await self._send(_message(next(self._numbers), _INIT, 0, offer))
                task_status.started()
                while True:
                    await trio.lowlevel.wait_readable(self._socket)
                    self.collect()
        finally:
            # A shielded caller of `ask` would otherwise wait forever.
            for answered in self._unanswered.values():
                answered.set()
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
            pyfuse3.close(unmount=False)

    async def ask(self, opcode: int, ino: int, body: bytes, uid: int) -> bytes:
        """Send a request on behalf of a user, and return the reply without its header.  Raises OSError.

        pyfuse3 has no interrupts: if this call is cancelled, the handler runs to its end, and its reply is dropped.
        """
        unique = next(self._numbers)
        answered = self._unanswered[unique] = trio.Event()
        try:
            message = _message(unique, opcode, ino, body)
            if self._turns or not self._try_send(message):  # turns exist only while the socket is full
                async with self._turn(uid, ino), self._turn(uid), self._sending:
                    await self._send(message)
            await answered.wait()
        finally:
            del self._unanswered[unique]
            reply = self._replies.pop(unique, None)
        error = errno.ENOTCONN if reply is None else -_OUT_HEADER.unpack_from(reply)[1]
        if reply is None or error:
            raise OSError(error, os.strerror(error))
        return reply[_OUT_HEADER.size :]

    def collect(self) -> None:
        """Pass the replies that pyfuse3 has written to the callers of `ask`."""
        with suppress(BlockingIOError):
            while reply := self._socket.recv(_OUT_HEADER.size + REPLY_MAX):
                _, _, unique = _OUT_HEADER.unpack_from(reply)
                if unique in self._unanswered:
                    self._replies[unique] = reply
                    self._unanswered[unique].set()

    def _turn(self, *key: int) -> Promptly:
        return self._turns.setdefault(key, Promptly(trio.Lock()))

    async def _send(self, message: bytes) -> None:
        while not self._try_send(message):
            await trio.lowlevel.wait_writable(self._socket)

    def _try_send(self, message: bytes) -> bool:
        try:
            self._socket.send(message)
        except BlockingIOError:
            return False
        return True


def _message(unique: int, opcode: int, ino: int, body: bytes) -> bytes:
    return _IN_HEADER.pack(_IN_HEADER.size + len(body), opcode, unique, ino) + body
