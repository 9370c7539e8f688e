"""The dirty page through which sync(2) and syncfs(2) reach a node before Linux 6.18.

Those kernels send no request for either call.  But both calls end by writing the dirty pages of the mount's block
device, and wait for the result.  So the loop device of a fuseblk mount keeps one page dirty, and its backing file is a
second FUSE filesystem, which holds each write until the node has answered it (`scoutfs.mount.session.sync_writes`).

The last close of the loop device writes the page too, and no signal ends that wait.  So the thread that serves the file
has a descriptor table of its own.  If the process is killed, that thread's exit aborts the connection, whatever the
other threads are waiting for.
"""

import contextlib
import errno
import os
import signal
import stat
import struct
import threading
from queue import SimpleQueue

import outcome
import trio

from scoutfs.host import linux
from scoutfs.host.threads import start_thread
from scoutfs.mount.fuse.init_flags import plain_init_reply
from scoutfs.mount.host import syscalls
from scoutfs.mount.host.loop_devices import BLOCK_SIZE

FILE_NAME = "scoutfs-sync"
"""Name of the backing file, which losetup(8) shows."""

_LOOKUP, _FORGET, _GETATTR, _OPEN, _READ, _WRITE, _RELEASE, _FSYNC = 1, 2, 3, 14, 15, 16, 18, 20
_FLUSH, _INIT, _INTERRUPT, _BATCH_FORGET = 25, 26, 36, 42
_ROOT_NODE, _FILE_NODE = 1, 2
_DIRECT_IO = 1
_CACHE_SECONDS = 1 << 30
_REQUEST_MAX = 1 << 13
"""Size of the smallest buffer from which Linux lets a server read requests."""

_IN_HEADER = struct.Struct("=4xIQQ16x")
_OUT_HEADER = struct.Struct("=IiQ")
_INIT_IN = struct.Struct("=12xII")
_TRANSFER_IN = struct.Struct("=16xI")
_ENTRY_OUT = struct.Struct("=Q8xQQ8x")
_ATTR_OUT = struct.Struct("=Q8x")
_ATTR = struct.Struct("=QQ44xII20x")
_OPEN_OUT = struct.Struct("=8xI4x")
_WRITE_OUT = struct.Struct("=I4x")


class SyncPage:
    """The page, and the backing file behind it.  Needs root.  Raises OSError and ScoutfsError.

    backing: descriptor of the file.  The caller closes it once the loop device has it, or the thread never ends.
    """

    def __init__(self) -> None:
        self._loop: int | None = None
        self._loop_lock = threading.Lock()
        """Lock that keeps the descriptor from being closed, and its number from being reused, during a call."""
        self._descriptors = contextlib.ExitStack()
        self._answers = SimpleQueue[bool]()
        self._last_answer: bool | None = None
        """The answer to all further writes, once the node has stopped answering."""
        started = SimpleQueue[outcome.Outcome[tuple[str, str]]]()
        start_thread(lambda: self._serve(started))
        root, announcements = started.get().unwrap()
        self._announcements = os.open(announcements, os.O_RDONLY | os.O_CLOEXEC)
        """Pipe with a byte for each write."""
        self._descriptors.callback(os.close, self._announcements)
        self.backing = os.open(f"{root}/{FILE_NAME}", os.O_RDWR | os.O_CLOEXEC)

    def begin(self, loop: int) -> None:
        """Dirty the page of a loop device for the first time.  Call this after mount(2), which discards it."""
        self._loop = os.dup(loop)
        self._descriptors.callback(os.close, self._loop)
        # An earlier mount may have used the same device.
        self.forget_failure()
        self.dirty()

    def dirty(self) -> None:
        """Dirty the page, even while it is being written.  Blocks.  Raises OSError."""
        with self._loop_lock:
            if self._loop is not None:
                os.pwrite(self._loop, bytes(BLOCK_SIZE), 0)

    def forget_failure(self) -> None:
        """Consume the error of a failed write, which Linux would keep for the next syncfs(2).  Blocks."""
        with self._loop_lock, contextlib.suppress(OSError):
            if self._loop is not None:
                # A range without the page, so that nothing is written or awaited.
                linux.write_back(self._loop, 1 << 30, 1, wait=True)

    async def next_write(self) -> None:
        """Wait until Linux writes the page.  It sends no other write until this one is answered."""
        await trio.lowlevel.wait_readable(self._announcements)
        os.read(self._announcements, 1)

    def answer(self, is_success: bool) -> None:
        """End the current write."""
        self._answers.put(is_success)

    def answer_all(self, is_success: bool) -> None:
        """End the current write and all later ones with this answer.  Only the first call has an effect."""
        if self._last_answer is None:
            self._last_answer = is_success
            self._answers.put(is_success)

    def close(self) -> None:
        """Release the loop device.  Further writes fail, unless `answer_all` was called.  Blocks.  Idempotent."""
        self.answer_all(False)
        with self._loop_lock:
            self._loop = None
            self._descriptors.close()

    def _serve(self, started: SimpleQueue[outcome.Outcome[tuple[str, str]]]) -> None:
        """Mount the filesystem, report the paths of its root and of the pipe, and serve it until it is unused."""
        try:
            # Python's signal handler writes to a descriptor of the event loop.
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            linux.unshare_descriptors()
            # The reading end stays open here too, so an announcement cannot fail.
            reading_end, writing_end = os.pipe()
            fuse = syscalls.open_fuse()
            root = syscalls.detached_mount("fuse", fd=str(fuse), rootmode="40700", user_id="0", group_id="0")
            descriptors = f"/proc/{os.readlink('/proc/thread-self')}/fd"
        except Exception as error:  # noqa: BLE001 - raised again in the calling thread
            started.put(outcome.Error(error))
            return
        started.put(outcome.Value((f"{descriptors}/{root}", f"{descriptors}/{reading_end}")))
        with contextlib.suppress(OSError):  # the end of the connection
            while True:
                request = os.read(fuse, _REQUEST_MAX)
                opcode, unique, node = _IN_HEADER.unpack_from(request)
                if opcode in (_FORGET, _BATCH_FORGET, _INTERRUPT):
                    continue
                if opcode == _WRITE and not self._await_answer(writing_end):
                    error_number, body = errno.EIO, b""
                else:
                    error_number, body = _reply(opcode, node, request[_IN_HEADER.size :])
                os.write(fuse, _OUT_HEADER.pack(_OUT_HEADER.size + len(body), -error_number, unique) + body)
                if opcode == _OPEN and root >= 0:
                    # From now on, only the open file keeps the filesystem alive.
                    os.close(root)
                    root = -1

    def _await_answer(self, announcements: int) -> bool:
        if self._last_answer is not None:
            return self._last_answer
        os.write(announcements, b"w")
        return self._answers.get()


def _reply(opcode: int, node: int, arguments: bytes) -> tuple[int, bytes]:
    """Return the errno and the body of a reply.  The file reads as zeros, and stores nothing."""
    if opcode == _INIT:
        low, high = _INIT_IN.unpack_from(arguments)
        return 0, plain_init_reply(high << 32 | low, BLOCK_SIZE)
    if opcode == _LOOKUP:
        return 0, _ENTRY_OUT.pack(_FILE_NODE, _CACHE_SECONDS, _CACHE_SECONDS) + _attributes(_FILE_NODE)
    if opcode == _GETATTR:
        return 0, _ATTR_OUT.pack(_CACHE_SECONDS) + _attributes(node)
    if opcode == _OPEN:
        return 0, _OPEN_OUT.pack(_DIRECT_IO)
    if opcode == _READ:
        return 0, bytes(*_TRANSFER_IN.unpack_from(arguments))
    if opcode == _WRITE:
        return 0, _WRITE_OUT.pack(*_TRANSFER_IN.unpack_from(arguments))
    return (0 if opcode in (_FLUSH, _FSYNC, _RELEASE) else errno.ENOSYS), b""


def _attributes(node: int) -> bytes:
    mode = stat.S_IFDIR | 0o700 if node == _ROOT_NODE else stat.S_IFREG | 0o600
    return _ATTR.pack(node, BLOCK_SIZE, mode, 1)
