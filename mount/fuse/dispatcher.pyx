# cython: language_level=3, auto_pickle=False
"""The FUSE request dispatcher, which decodes each request, runs its handler, and writes the reply.

A handler receives the arguments that `_decode` returns, followed by the `Request`.  It returns its result, or raises
`Wait` to be called again (`scoutfs.client.volume.retry`), or returns a coroutine.  A wait or a coroutine starts
immediately in the task that reads requests.  Only if it suspends is the request registered as in flight, and another
task takes over reading.  There is no checkpoint between a handler and its reply.

A read that suspends only to wait for a fast device is *parked* instead, and needs no task
(docs/internals/design.md#speed).  The dispatcher polls for parked reads during a short *turn*, in which no other task
runs.  A sync that waits for one durable write is parked in the same way.  When reads or direct writes pile up, they
wait in the `Backlog` before they start.

A small direct read is first offered to the `Lane`, where it needs no handler.
"""

cimport cython
from cpython.buffer cimport PyBuffer_FillInfo, PyBuffer_Release, PyBUF_READ, PyBUF_SIMPLE, PyObject_GetBuffer
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.ref cimport Py_DECREF, PyObject
from libc cimport errno
from libc.stdlib cimport free
from libc.string cimport memchr, memcpy, memset
from posix.fcntl cimport O_DSYNC
from posix.stdlib cimport posix_memalign
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec
from posix.uio cimport iovec, writev
from posix.unistd cimport read as read_from

from scoutfs.mount.fuse.load cimport Load
from scoutfs.mount.fuse.protocol cimport *

import os
from functools import partial

import outcome
import trio
from trio.lowlevel import current_task

from scoutfs.client.volume.retry import Wait, call, repeated
from scoutfs.errors import ScoutfsError
from scoutfs.files.attributes import NewAttributes
from scoutfs.files.errors import FileError
from scoutfs.files.namespace.rename import Names
from scoutfs.host.waiting import interpreted
from scoutfs.mount.fuse.backlog import LONG
from scoutfs.mount.fuse.buffers import AT_ONCE
from scoutfs.mount.fuse.loop import resume
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.storage.transfers import Transfer

cdef extern from "Python.h":
    """
    #define is_awaitable(o) (Py_TYPE(o)->tp_as_async && Py_TYPE(o)->tp_as_async->am_await)
    """
    bint is_awaitable(object value)
    int PyIter_Send(object coroutine, object value, PyObject** result) except -1
    object PyObject_Vectorcall(object function, PyObject** arguments, size_t count, PyObject* keywords)

cdef extern from "<fcntl.h>":
    int O_ASYNC, O_DIRECT, O_DIRECTORY, O_NOATIME, O_NONBLOCK, O_WRONLY

cdef extern from "<linux/stat.h>":
    enum:
        STATX_BASIC_STATS, STATX_BTIME
    struct statx_timestamp:
        int64_t tv_sec
        uint32_t tv_nsec
    struct statx:
        uint64_t stx_ino, stx_size, stx_blocks
        uint32_t stx_mask, stx_blksize, stx_nlink, stx_uid, stx_gid, stx_rdev_major, stx_rdev_minor
        unsigned short stx_mode
        statx_timestamp stx_atime, stx_btime, stx_ctime, stx_mtime

cdef extern from "<sys/sysmacros.h>":
    uint32_t major(uint64_t device)
    uint32_t minor(uint64_t device)

cdef extern from "<poll.h>" nogil:
    struct pollfd:
        int fd
        short events, revents
    short POLLIN
    int poll(pollfd* fds, unsigned long count, int timeout)
    int ppoll(pollfd* fds, unsigned long count, timespec* timeout, void* signals)

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef enum:
    ROOT = 1
    TMPFILE = 51  # FUSE_TMPFILE, which the headers of Linux before 6.1 lack
    STATX = 52  # FUSE_STATX of Linux 6.6
    INIT_EXT = 1 << 30  # FUSE_INIT_EXT: 32 more flags follow
    BY_HANDLE = 1 << 6  # FATTR_FH
    FSYNC_FDATASYNC = 1
    CACHED_LISTING = 1 << 1 | 1 << 3  # FOPEN_KEEP_CACHE and FOPEN_CACHE_DIR
    PAGE = 4096
    ALIGNED_WRITE = 65536  # writes of at least this size have their data aligned for direct I/O
    ERRNO_END = 512  # the kernel rejects replies with an errno this high, which would leave the caller blocked forever
    BUCKETS = 18
    BATCH = 8  # number of requests whose transfers are submitted together

cdef double TURN = 1e-3  # seconds for which a turn accepts new requests; parked reads then get as long again to finish
cdef double PATIENCE = 50e-6  # seconds to busy-poll for the next request before other tasks run
cdef double SPIN = 100e-6  # seconds to busy-poll before sleeping
cdef double PAUSE = 10e-3  # seconds for which parking is disabled after a request other than a read suspends
cdef double BACKOFF_MAX = 0.1  # maximum seconds for which parking is disabled after a turn ends with unfinished reads
cdef double LOOK_INTERVAL = 0.05  # seconds between checks for requests piling up in the kernel's queue
cdef double WRITE_LOOK_DELAY = 0.2  # additional seconds for writes, which the backlog slows down by a third
cdef double DRAIN = 0.02  # seconds for which writes are moved to the backlog before other tasks run

cdef struct StatxOut:  # struct fuse_statx_out, which the headers of Linux before 6.6 lack
    uint64_t attr_valid
    uint32_t attr_valid_nsec, flags
    uint64_t[2] spare
    statx stat

cdef enum Result:  # what a handler returns
    NO_REPLY
    NOTHING
    DATA  # bytes, or another buffer
    SIZED_DATA  # bytes, of which the kernel may want only the size
    COUNT  # number of bytes
    OFFSET
    ENTRY  # Entry
    ATTRIBUTES  # Entry
    OPENED  # object for the handle, and OpenReply
    CREATED  # object for the handle, OpenReply, and Entry
    RETURNED  # return value of ioctl(2), and bytes for the start of its argument

TABLE = {
    FUSE_INIT: ("init", DATA),
    FUSE_DESTROY: ("destroy", NOTHING),
    FUSE_INTERRUPT: ("interrupt", NO_REPLY),
    FUSE_STATFS: ("statfs", DATA),
    FUSE_SYNCFS: ("syncfs", NOTHING),
    FUSE_LOOKUP: ("lookup", ENTRY),
    FUSE_FORGET: ("forget", NO_REPLY),
    FUSE_BATCH_FORGET: ("forget", NO_REPLY),
    FUSE_GETATTR: ("getattr", ATTRIBUTES),
    STATX: ("getattr", ATTRIBUTES),
    FUSE_SETATTR: ("setattr", ATTRIBUTES),
    FUSE_READLINK: ("readlink", DATA),
    FUSE_CREATE: ("create", CREATED),
    TMPFILE: ("tmpfile", CREATED),
    FUSE_MKNOD: ("mknod", ENTRY),
    FUSE_MKDIR: ("mkdir", ENTRY),
    FUSE_SYMLINK: ("symlink", ENTRY),
    FUSE_LINK: ("link", ENTRY),
    FUSE_UNLINK: ("unlink", NOTHING),
    FUSE_RMDIR: ("rmdir", NOTHING),
    FUSE_RENAME: ("rename", NOTHING),
    FUSE_RENAME2: ("rename", NOTHING),
    FUSE_OPEN: ("open", OPENED),
    FUSE_READ: ("read", DATA),
    FUSE_WRITE: ("write", COUNT),
    FUSE_FALLOCATE: ("fallocate", NOTHING),
    FUSE_LSEEK: ("lseek", OFFSET),
    FUSE_IOCTL: ("ioctl", RETURNED),
    FUSE_FSYNC: ("fsync", NOTHING),
    FUSE_GETLK: ("getlk", DATA),
    FUSE_SETLK: ("setlk", NOTHING),
    FUSE_SETLKW: ("setlkw", NOTHING),
    FUSE_FLUSH: ("flush", NOTHING),
    FUSE_NOTIFY_REPLY: ("notify_reply", NO_REPLY),
    FUSE_RELEASE: ("release", NOTHING),
    FUSE_OPENDIR: ("opendir", OPENED),
    FUSE_READDIRPLUS: ("readdir", DATA),
    FUSE_FSYNCDIR: ("fsyncdir", NOTHING),
    FUSE_RELEASEDIR: ("releasedir", NOTHING),
    FUSE_GETXATTR: ("getxattr", SIZED_DATA),
    FUSE_LISTXATTR: ("listxattr", SIZED_DATA),
    FUSE_SETXATTR: ("setxattr", NOTHING),
    FUSE_REMOVEXATTR: ("removexattr", NOTHING),
}
"""Handler name and result kind, by opcode.  Other opcodes get ENOSYS, after which the kernel stops sending them."""

BOUNDS = (
    50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 100e-3, 250e-3, 500e-3, 1.0, 2.5, 5.0, 10.0
)
"""Upper bounds in seconds of the latency histogram's buckets.  The last bucket is unbounded."""

OVERDUE = 0.25
"""Seconds between two searches for reads that have been in the lane for this long."""

cdef double[BUCKETS - 1] bounds = BOUNDS
cdef object new_tuple = tuple.__new__, NANOSECONDS = 1_000_000_000
cdef object WOKEN = outcome.Value


@cython.final
cdef class _Row:
    """The handlers and the latency histogram for one kind of request."""

    cdef str name
    cdef Result result
    cdef bint is_read, is_timed
    cdef object for_volume, for_control
    cdef uint64_t[BUCKETS] counts
    cdef double seconds


@cython.final
@cython.freelist(32)
cdef class _Running:
    """A request whose handler coroutine is in progress.  If it is parked, `transfer` is the I/O it is waiting for."""

    cdef _Row row
    cdef Request request
    cdef object coroutine, transfer
    cdef double begun


@cython.final
cdef class _Deferred:
    """A request in the backlog; implements `backlog.Deferred`.  It is small, because there can be 65,535 of them."""

    cdef Dispatcher dispatcher
    cdef _Row row
    cdef readonly Request request
    cdef object coroutine
    cdef double begun
    cdef public uint64_t number

    async def serve(self):
        with self.request.scope:
            rest = self.coroutine or self.dispatcher._handle_deferred(self.row, self.request)
            await self.dispatcher._finish(self.row, self.request, rest, self.begun)


@cython.final
cdef class _Memory:
    """A request buffer, laid out so that the data of a WRITE is page-aligned.

    Once a WRITE takes the buffer over, it exposes only that data, read-only.
    """

    cdef char* base
    cdef size_t start, end

    def __cinit__(self, size_t max_write):
        self.start, self.end = PAGE - sizeof(fuse_in_header) - sizeof(fuse_write_in), PAGE + max_write
        if posix_memalign(<void**>&self.base, PAGE, self.end):
            raise MemoryError

    def __dealloc__(self):
        free(self.base)

    def __getbuffer__(self, Py_buffer* view, int flags):
        PyBuffer_FillInfo(view, self, self.base + self.start, self.end - self.start, self.start == PAGE, flags)


@cython.final
cdef class Dispatcher:
    """The reader of a connection's requests, for `scoutfs.mount.fuse.loop.RequestLoop`.

    fd: descriptor of the FUSE connection
    max_write: maximum number of bytes in a WRITE
    handlers: maps a name in `TABLE` to a pair of handlers, one for the volume's inodes and one for control files
    control: the first inode number of the control files, and the name of their directory in the root
    inflight: `InflightRequests`
    errors: `RequestErrors`
    direct: `DirectReplies`
    backlog: `Backlog`, or None to start every request immediately
    spool: `Spool`, or None to keep the data of all writes in memory
    lane: `Lane`, or None; it requires a backlog
    mapped: true while programs may have writable mappings of files; see `_is_direct`
    root_guard: `RootGuard`, or None
    caches_listings: Linux may cache listings, and the dispatcher answers opendir(3) itself, with the handle 0
    handles: open files and directories by file handle.  Handles are never 0, and count up from `last_handle`.
    load: counters of the requests for the volume's files
    last_retired: the last handle that was issued before the node most recently rejoined
    turn: see `TURN`
    parks_from: monotonic time in seconds before which no read is parked
    """

    cdef readonly _Memory buffer
    cdef readonly dict handles
    cdef public object mapped
    cdef object _root_guard
    cdef readonly Load load
    cdef public bint caches_listings
    cdef int _fd
    cdef size_t _max_write
    cdef public uint64_t last_handle, last_retired
    cdef uint64_t _control_ino
    cdef bytes _control_name
    cdef dict _rows, _named
    cdef object _inflight, _errors, _direct, _backlog, _spool, _lane
    cdef dict _in_lane  # `Lane.unanswered`
    cdef object _lane_nursery  # that of `_watch_lane`, while it runs
    cdef bint _lane_has_taken  # the lane has the request that was started last
    cdef bint _is_flooded  # a user has filled their share of the lane, and the kernel's queue has not been empty since
    cdef bint _is_batch  # more replies follow, so `DirectReplies` is flushed later
    cdef bint _has_deferred_write  # see `_drain`
    cdef int _suspended  # number of reads and writes that have a task
    cdef double _next_look  # after this time, requests go to the backlog until the kernel's queue is empty
    cdef char* _at  # the part of the request that has not been decoded yet
    cdef size_t _left
    cdef bint _is_direct_write  # the WRITE that was decoded last bypasses the page cache
    cdef public double turn, parks_from
    cdef double _backoff
    cdef list _parked
    cdef dict _parked_in_flight

    def __init__(
        self, int fd, size_t max_write, handlers, control, inflight, errors, direct, backlog=None, spool=None,
        lane=None, *, mapped=False, root_guard=None, load=None,
    ):
        cdef _Row row
        self._fd, self._max_write, self._inflight, self._errors = fd, max_write, inflight, errors
        self._control_ino, self._control_name = control
        self._backlog, self._spool, self._lane = backlog, spool, lane
        if lane is not None:
            lane.answer, self._in_lane = self._answer_lane, lane.unanswered
        self._direct, self._parked, self.turn = direct, [], TURN
        self._parked_in_flight, self.load = inflight.parked, load or Load()
        self.mapped, self._root_guard = mapped, root_guard
        self.buffer, self.handles, self._rows, self._named = _Memory(max_write), {}, {}, {}
        for opcode, (name, result) in TABLE.items():
            row = self._rows[opcode] = self._named.setdefault(name, _Row())
            row.name, row.result, row.is_read = name, result, name == "read"
            row.is_timed = name not in ("setlkw", "ioctl")  # these wait for other programs, or for work
            row.for_volume, row.for_control = handlers(name)

    def latencies(self):
        """Return a latency histogram for each kind of request answered so far, for `.scoutfs/metrics`."""
        cdef _Row row
        kinds = {}
        for name, row in sorted(self._named.items()):
            counts = [count for count in row.counts]
            if any(counts):
                kinds[name] = {"counts": counts, "total_secs": round(row.seconds, 6)}
        return {"bounds_secs": BOUNDS, "kinds": kinds}

    def count(self, name):
        """Return how many requests of the kind `name` (see `TABLE`) have been answered."""
        return sum([count for count in (<_Row>self._named[name]).counts])

    def read_requests(self, scope):
        """Read and start requests for one `TURN`, or until none arrives within `PATIENCE`.

        Returns an awaitable if a handler has suspended and needs the current task; await it in `scope`.  Otherwise
        returns True, or False if the connection has ended.  Raises OSError.
        """
        try:
            return self._read_for_a_turn(scope)
        finally:
            self._flush_lane()

    def dispatch(self, size_t size, scope):
        """Start the request of `size` bytes in `buffer`, and keep reading requests while any reads are parked.

        Returns an awaitable if a handler has suspended and needs the current task, and True otherwise.
        """
        self._is_flooded = False
        try:
            return self._dispatch(size, scope)
        finally:
            self._flush_lane()

    cdef _read_for_a_turn(self, scope):
        cdef double patience = 0, end = _now() + TURN
        cdef ssize_t size
        cdef int error
        while self._await_request(patience, end):
            size = read_from(self._fd, self.buffer.base + self.buffer.start, self.buffer.end - self.buffer.start)
            error = errno.errno if size < 0 else 0
            self._lane_has_taken = False
            if size > 0:
                if (result := self._dispatch(size, scope)) is not True:
                    return result
            elif size == 0 or error == errno.ENODEV:
                return False
            elif error not in (errno.EINTR, errno.EAGAIN, errno.ENOENT):  # the caller may have been killed
                raise OSError(error, f"cannot read a FUSE request: {os.strerror(error)}")
            # The lane answers nothing while requests keep coming, so a flood soon fills it, and goes to the backlog.
            if _now() >= end and not self._lane_has_taken:
                break
            patience = PATIENCE
        return True

    cdef bint _await_request(self, double patience, double end) except -1:
        """Return True if a request, or the end of the connection, arrives in time.  Serve the lane meanwhile."""
        cdef pollfd[2] ready = [pollfd(self._fd, POLLIN, 0), pollfd(-1, POLLIN, 0)]
        cdef double now
        if poll(ready, 1, 0):
            return True
        self._is_flooded = False
        if not self._in_lane:
            return _has_request(self._fd, patience)
        self._lane.flush()
        # Like a parked read, the lane keeps the turn going, unless other tasks have work.  But it does not spin: on a
        # busy host, each yield would give the processor away for a whole time slice.
        ready[1].fd = self._lane.fd
        while (now := _now()) < end + TURN:
            if not _wait(ready, 2, end + TURN if now >= self.parks_from else now + PATIENCE, False):
                break
            if ready[1].revents:
                self._lane.collect()
            if ready[0].revents:
                return True
        return False

    cdef _dispatch(self, size_t size, scope):
        self._has_deferred_write = False
        result = self._start(size, scope)
        if self._has_deferred_write:
            result = self._drain(scope)
        if not self._parked:
            return result
        try:
            return self._run_turn(scope) if result is True else result
        finally:
            self._end_turn()

    cdef _start(self, size_t size, scope):
        cdef double begun = _now()
        cdef Request request = Request.__new__(Request)
        cdef _Running running
        self._at, self._left = self.buffer.base + self.buffer.start, min(size, self.buffer.end - self.buffer.start)
        cdef fuse_in_header* header = <fuse_in_header*>self._take(sizeof(fuse_in_header))
        cdef uint32_t opcode = header.opcode  # decoding a WRITE may free the header
        cdef _Row row = self._rows.get(opcode)
        request.unique, request.ino, request.scope = header.unique, ino_of(header.nodeid), scope
        request.uid, request.gid, request.pid = header.uid, header.gid, header.pid
        if row is None:
            self._send(request, errno.ENOSYS)
            return True
        request.name, request.arguments, request.is_control = row.name, (), request.ino >= self._control_ino
        if self.caches_listings and self._answers_listing(opcode, request):
            self._count(row, request, begun)
            return True
        try:
            request.arguments = self._decode(opcode, request)
            if opcode == FUSE_READ and self._offer_to_lane(row, request, begun):
                return True
            if self._in_lane:
                self._lane.submit()
            if self._has_to_wait(opcode, request, begun):
                return self._defer(row, request, begun)
            result = self._handle(row, request)
            if is_awaitable(result):
                running = _Running.__new__(_Running)
                running.row, running.request, running.coroutine, running.begun = row, request, result, begun
                return self._step(running, None)
            self._reply(row.result, request, result)
        except Exception as error:
            self._fail(row, request, error)
        self._answered(row, request, begun)
        return True

    cdef bint _answers_listing(self, uint32_t opcode, Request request) except -1:
        """Answer the OPENDIR or RELEASEDIR of opendir(3), fts(3), our tools or a control directory, and return True.

        Other opens may be followed by flock(2), as when systemd-tmpfiles adds O_NOATIME (spec 07 §8.5).
        """
        cdef fuse_open_out opened
        cdef int flags
        if opcode == FUSE_OPENDIR and self._left >= sizeof(fuse_open_in):
            flags = (<fuse_open_in*>self._at).flags
            is_listing = flags & (O_DIRECTORY | O_NONBLOCK | O_NOATIME) == O_DIRECTORY | O_NONBLOCK
            if is_listing or flags & O_ASYNC or request.ino >= self._control_ino:  # O_ASYNC is our `O_IOCTLS`
                memset(&opened, 0, sizeof(opened))
                opened.open_flags = CACHED_LISTING
                self._send(request, 0, &opened, sizeof(opened))
                return True
        elif opcode == FUSE_RELEASEDIR and self._left >= sizeof(uint64_t) and not (<uint64_t*>self._at)[0]:
            self._send(request, 0)
            return True
        return False

    cdef _handle(self, _Row row, Request request):
        """Call the handler of a request; return its result, or an awaitable."""
        handler = row.for_control if request.is_control else row.for_volume
        if self._is_direct(request):
            return self._direct.read(_owner(request), partial(handler, *request.arguments, request))
        if _is_for_root(request) and self._root_guard and self._root_guard.applies_to(request):
            return self._root_guard.run_checked(request, partial(call, handler, *request.arguments, request))
        try:
            return _call(handler, request)
        except Wait as wait:
            return repeated(wait.call_again, partial(handler, *request.arguments, request))

    cdef _step(self, _Running running, sent):
        """Run a handler until it finishes or suspends.  Return an awaitable if it needs the current task, else True."""
        cdef _Row row = running.row
        cdef Request request = running.request
        cdef PyObject* value
        cdef bint has_suspended
        try:
            has_suspended = PyIter_Send(running.coroutine, sent, &value)
            result = <object>value
            Py_DECREF(result)
            if has_suspended:
                if self._park(running):
                    return True
                self._inflight.add(request)
                return self._finish(row, request, resume(running.coroutine, result), running.begun)
            self._reply(row.result, request, result)
        except Exception as error:
            self._fail(row, request, error)
        self._answered(row, request, running.begun)
        return True

    async def _finish(self, _Row row, Request request, rest, double begun):
        cdef bint is_transfer = row.name in ("read", "write")
        self._suspended += is_transfer
        try:
            self._reply(row.result, request, await rest)
        except Exception as error:
            self._fail(row, request, error)
        except BaseException as error:
            if not request.scope.cancel_called:
                raise
            others = BaseExceptionGroup("", [error]).split(trio.Cancelled)[1]
            self._fail(row, request, others or OSError(errno.EINTR, "interrupted"))
        finally:
            self._suspended -= is_transfer
            self._inflight.remove(request)
        self._answered(row, request, begun)

    cdef int _answered(self, _Row row, Request request, double begun) except -1:
        if row.result == COUNT and request.arguments and self._spool is not None and not request.is_control:
            self._spool.release(request, request.arguments[2])
        self._count(row, request, begun)
        return 0

    cdef void _count(self, _Row row, Request request, double begun) noexcept:
        cdef double latency = _now() - begun
        cdef int bucket = 0
        while bucket < BUCKETS - 1 and bounds[bucket] < latency:
            bucket += 1
        row.counts[bucket] += 1
        row.seconds += latency
        if not request.is_control and row.result != NO_REPLY:
            self.load.add(
                request.uid,
                request.pid,
                request.size if row.is_read else 0,
                request.size if row.result == COUNT else 0,
                latency if row.is_timed else 0,
            )

    # -- the lane ------------------------------------------------------------------------------------------------------

    cdef bint _offer_to_lane(self, _Row row, Request request, double begun) except -1:
        """Return True if the lane has taken a READ, or if the backlog has because the user's share is full."""
        if self._lane is None or request.pages or request.is_control or self._is_flooded:
            return False
        file = self.handles.get(request.arguments[0])
        if file is None or self._is_direct(request) and not self._direct.has_room(_owner(request)):
            return False
        if not self._lane.has_room(request.uid):
            self._is_flooded = True
            return self._defer(row, request, begun)
        self._lane_has_taken = self._lane.take(request, file, begun)
        if self._lane_has_taken and self._lane_nursery is None:
            self._lane_nursery = current_task().parent_nursery
            self._lane_nursery.start_soon(interpreted, self._watch_lane)
        return self._lane_has_taken

    cdef int _flush_lane(self) except -1:
        if self._in_lane:
            self._lane.flush()
        return 0

    def _answer_lane(self, list reads):
        """Reply to reads that have left the lane, or queue them for their handler if they have no result."""
        cdef _Row row = self._rows[FUSE_READ]
        cdef Request request
        self._is_batch = True
        for read in reads:
            request = read.request
            try:
                if (data := read.result()) is None:
                    self._defer(row, request, read.begun, self._lane_nursery)
                    continue
                self._reply(DATA, request, data)
            except Exception as error:
                self._fail(row, request, error)
            self._answered(row, request, read.begun)
        self._is_batch = False
        self._direct.flush()

    async def _watch_lane(self):
        """Move slow reads to tasks, where they are shown and can be killed.  Until then, keep the session going."""
        try:
            while self._in_lane:
                await trio.sleep(OVERDUE)
                self._lane.give_up_overdue()
        finally:
            self._lane_nursery = None
            self._in_lane.clear()  # after a cancellation

    # -- backlog -------------------------------------------------------------------------------------------------------

    cdef bint _has_to_wait(self, uint32_t opcode, Request request, double now) except -1:
        """Return True if a request must be queued in the backlog."""
        cdef pollfd connection = pollfd(self._fd, POLLIN, 0)
        cdef timespec at_once = timespec(0, 0)
        if self._backlog is None or request.is_control:
            return False
        if opcode in (FUSE_SETATTR, FUSE_LINK, FUSE_FALLOCATE):
            # We take a read as proof that its thread has processed the file size in all earlier replies.  That holds
            # only if the thread's later requests do not overtake the read.
            return self._backlog.has_thread(request)
        # A revocation may be waiting for the pages of any other write, so those start at once.
        if opcode != FUSE_READ and not (opcode == FUSE_WRITE and self._is_direct_write):
            return False
        if self._suspended >= LONG:
            return True
        if now >= self._next_look + (WRITE_LOOK_DELAY if opcode == FUSE_WRITE else 0):
            if ppoll(&connection, 1, &at_once, NULL) > 0:
                return True
            self._next_look = now + LOOK_INTERVAL
        if opcode == FUSE_WRITE:
            return type(request.arguments[2]) is Spooled or self._backlog.takes_write(request)
        # A readahead is several reads, and the last one finds the kernel's queue empty.  If it overtook the others, the
        # prefetcher would take the reader for a random one, and drop its data.
        return self._backlog.has_inode(request.ino) or self._backlog.is_congested()

    cdef _defer(self, _Row row, Request request, double begun, nursery=None):
        cdef _Deferred deferred = _Deferred.__new__(_Deferred)
        deferred.dispatcher, deferred.row, deferred.request, deferred.begun = self, row, request, begun
        request.scope = trio.CancelScope()
        if row.name == "write":
            # The handler has to see writes in the order of arrival.  Only its coroutine waits.
            request.is_queued = True
            deferred.coroutine = self._handle(row, request)
            self._has_deferred_write = True
        self._inflight.add(request)
        self._backlog.add(deferred, nursery or current_task().parent_nursery)
        return True

    cdef _drain(self, scope):
        """Keep reading requests for up to `DRAIN`.  Return an awaitable if one needs the current task, else True.

        With ordinary turns, writes would be read no faster than they are served, and nobody could overtake them.
        """
        cdef pollfd connection = pollfd(self._fd, POLLIN, 0)
        cdef double end = _now() + DRAIN
        result = True
        while result is True and self._has_deferred_write and not self._parked and _now() < end:
            self._has_deferred_write = False
            result = self._take_requests(&connection, scope)
        return result

    async def _handle_deferred(self, _Row row, Request request):
        await trio.lowlevel.checkpoint_if_cancelled()
        result = self._handle(row, request)
        return await result if is_awaitable(result) else result

    # -- parked reads --------------------------------------------------------------------------------------------------

    cdef bint _park(self, _Running running) except -1:
        """Try to park a handler that has just suspended.  Return False if it needs to keep its task."""
        task = current_task()
        transfer = task.custom_sleep_data
        if running.row.name != "read" and not (type(transfer) is Transfer and transfer.durable):
            # Stop parking for a while, or each task switch of this request would have to wait for a turn to end.
            self.parks_from = max(self.parks_from, running.begun + PAUSE)
            return False
        if running.begun < self.parks_from or type(transfer) is not Transfer or transfer.queue is None:
            return False
        if not _is_innermost(running.request.scope, task):
            return False
        transfer.detach()
        running.transfer = transfer
        self._parked.append(running)
        self._parked_in_flight[running.request.unique] = running.request
        return True

    cdef _run_turn(self, scope):
        """Answer parked reads as the device completes them, and accept new requests.  No other task runs meanwhile."""
        queue = (<_Running>self._parked[0]).transfer.queue
        cdef pollfd[2] ready = [pollfd(queue.fileno(), POLLIN, 0), pollfd(self._fd, POLLIN, 0)]
        cdef double begun = _now()
        result = True
        while result is True and self._awaits_device():
            if _now() >= begun + self.turn:
                ready[1].fd = -1
            if not _wait(ready, 2 if len(self._parked) < AT_ONCE else 1, begun + 2 * self.turn):
                break
            if ready[0].revents:
                queue.collect()
                result = self._resume_ended()
            if result is True and ready[1].revents:
                queue.plug()
                try:
                    result = self._take_requests(&ready[1], scope)
                finally:
                    queue.unplug()
        return result

    cdef bint _awaits_device(self) except -1:
        """Return True if any parked read is still on its first attempt.  A retry needs the event loop."""
        for running in self._parked:
            if (<_Running>running).transfer.queue is not None:
                return True
        return False

    cdef _resume_ended(self):
        cdef _Running running
        parked, self._parked, result = self._parked, [], True
        for running in parked:
            if result is True and running.transfer.has_ended:
                del self._parked_in_flight[running.request.unique]
                result = self._step(running, WOKEN(None))
            else:
                self._parked.append(running)
        return result

    cdef _take_requests(self, pollfd* connection, scope):
        cdef ssize_t size
        connection.revents = 0
        for _ in range(min(BATCH, AT_ONCE - len(self._parked))):
            size = read_from(self._fd, self.buffer.base + self.buffer.start, self.buffer.end - self.buffer.start)
            if size <= 0:
                if size == 0 or errno.errno != errno.EAGAIN:
                    connection.fd = -1  # `read_requests` will get the same error and handle it
                break
            if (result := self._start(size, scope)) is not True:
                return result
        self._flush_lane()
        return True

    cdef int _end_turn(self) except -1:
        """Move each read that is still parked into its own task, where it becomes an ordinary in-flight request."""
        cdef _Running running
        if not self._parked:
            self._backoff = 0
            return 0
        self._backoff = min(2 * self._backoff or TURN, BACKOFF_MAX)
        self.parks_from = max(self.parks_from, _now() + self._backoff)
        parked, self._parked = self._parked, []
        self._parked_in_flight.clear()
        for running in parked:
            running.request.scope = trio.CancelScope()
            self._inflight.add(running.request)
            current_task().parent_nursery.start_soon(interpreted, self._finish_parked, running)
        return 0

    async def _finish_parked(self, _Running running):
        with running.request.scope:
            await self._finish(running.row, running.request, _woken(running.coroutine), running.begun)

    # -- requests ------------------------------------------------------------------------------------------------------

    cdef tuple _decode(self, uint32_t opcode, Request request):
        """Return the handler's arguments, and fill in `request`.  Raises ValueError if the request is too short."""
        cdef uint64_t ino = request.ino, other
        if opcode in (FUSE_LOOKUP, FUSE_UNLINK, FUSE_RMDIR):
            return ino, self._name_in(ino, request)
        elif opcode in (FUSE_CREATE, TMPFILE):
            create = <fuse_create_in*>self._take(sizeof(fuse_create_in))
            request.umask, request.kills_set_ids = create.umask, create.open_flags & FUSE_OPEN_KILL_SUIDGID != 0
            return ino, self._name_in(ino, request), create.mode, create.flags
        elif opcode == FUSE_MKNOD:
            mknod = <fuse_mknod_in*>self._take(sizeof(fuse_mknod_in))
            request.umask = mknod.umask
            return ino, self._name_in(ino, request), mknod.mode, mknod.rdev
        elif opcode == FUSE_MKDIR:
            mkdir = <fuse_mkdir_in*>self._take(sizeof(fuse_mkdir_in))
            request.umask = mkdir.umask
            return ino, self._name_in(ino, request), mkdir.mode
        elif opcode == FUSE_SYMLINK:
            return ino, self._name_in(ino, request), self._name()
        elif opcode == FUSE_LINK:
            other = ino_of(self._number())
            request.is_control |= other >= self._control_ino
            return other, ino, self._name_in(ino, request)
        elif opcode in (FUSE_RENAME, FUSE_RENAME2):
            rename = <fuse_rename2_in*>self._take(sizeof(fuse_rename2_in) if opcode == FUSE_RENAME2 else 8)
            other = ino_of(rename.newdir)
            names = new_tuple(Names, (ino, self._name_in(ino, request), other, self._name_in(other, request)))
            return names, rename.flags if opcode == FUSE_RENAME2 else 0
        elif opcode == FUSE_SETATTR:
            return _decode_setattr(<fuse_setattr_in*>self._take(sizeof(fuse_setattr_in)), request)
        elif opcode == STATX:
            request.wants_birth_time = True
            return (ino,)
        elif opcode == FUSE_OPEN:
            opening = <fuse_open_in*>self._take(sizeof(fuse_open_in))
            request.kills_set_ids = opening.open_flags & FUSE_OPEN_KILL_SUIDGID != 0
            return ino, opening.flags
        elif opcode == FUSE_READ:
            read = <fuse_read_in*>self._take(sizeof(fuse_read_in))
            # Only reads that bypass the page cache have a lock owner.
            request.pages = not read.read_flags & FUSE_READ_LOCKOWNER
            return read.fh, read.offset, read.size
        elif opcode == FUSE_READDIRPLUS:
            read = <fuse_read_in*>self._take(sizeof(fuse_read_in))
            request.flags = read.flags
            return ino, read.fh, <int64_t>read.offset, read.size
        elif opcode == FUSE_WRITE:
            fh, offset, data = self._decode_write(<fuse_write_in*>self._take(sizeof(fuse_write_in)), request)
            return fh, offset, data if self._spool is None or request.is_control else self._spool.admit(request, data)
        elif opcode == FUSE_FALLOCATE:
            allocate = <fuse_fallocate_in*>self._take(sizeof(fuse_fallocate_in))
            self._check_handle(allocate.fh)
            request.flags = getattr(self.handles.get(allocate.fh), "flags", 0) & O_DSYNC
            return ino, allocate.mode, allocate.offset, allocate.length
        elif opcode == FUSE_FSYNC:
            self._number()  # the handle
            return ino, (<uint32_t*>self._take(sizeof(uint32_t)))[0] & FSYNC_FDATASYNC != 0
        elif opcode == FUSE_LSEEK:
            seek = <fuse_lseek_in*>self._take(sizeof(fuse_lseek_in))
            self._check_handle(seek.fh)
            return ino, <int64_t>seek.offset, seek.whence
        elif opcode == FUSE_IOCTL:
            ioctl = <fuse_ioctl_in*>self._take(sizeof(fuse_ioctl_in))
            return ino, ioctl.cmd, ioctl.fh, ioctl.arg, self._take(ioctl.in_size)[: ioctl.in_size]
        elif opcode == FUSE_FLUSH:
            return ino, (<fuse_flush_in*>self._take(sizeof(fuse_flush_in))).lock_owner
        elif opcode in (FUSE_GETLK, FUSE_SETLK, FUSE_SETLKW):
            lock = <fuse_lk_in*>self._take(sizeof(fuse_lk_in))
            self._check_handle(lock.fh)
            is_flock = lock.lk_flags & FUSE_LK_FLOCK != 0
            return lock.fh, lock.owner, is_flock, lock.lk.type, lock.lk.start, lock.lk.end, lock.lk.pid
        elif opcode in (FUSE_GETXATTR, FUSE_LISTXATTR):
            request.size = (<fuse_getxattr_in*>self._take(sizeof(fuse_getxattr_in))).size
            return (ino, self._name()) if opcode == FUSE_GETXATTR else (ino,)
        elif opcode == FUSE_SETXATTR:
            xattr = <fuse_setxattr_in*>self._take(FUSE_COMPAT_SETXATTR_IN_SIZE)
            return ino, self._name(), self._take(xattr.size)[: xattr.size], xattr.flags
        elif opcode == FUSE_REMOVEXATTR:
            return ino, self._name()
        elif opcode == FUSE_FORGET:
            return ([(ino, self._number())],)
        elif opcode == FUSE_BATCH_FORGET:
            other = (<fuse_batch_forget_in*>self._take(sizeof(fuse_batch_forget_in))).count
            forgotten = <fuse_forget_one*>self._take(other * sizeof(fuse_forget_one))
            return ([(ino_of(one.nodeid), one.nlookup) for one in forgotten[:other]],)
        elif opcode in (FUSE_RELEASE, FUSE_RELEASEDIR, FUSE_INTERRUPT):
            return (self._number(),)  # the handle, or the request to interrupt
        elif opcode == FUSE_INIT:
            offer = <uint32_t*>self._take(4 * sizeof(uint32_t))
            other = (<uint32_t*>self._take(sizeof(uint32_t)))[0] if offer[3] & INIT_EXT else 0
            return offer[0], offer[1], offer[2], offer[3] | other << 32  # major and minor version, readahead, flags
        return () if opcode in (FUSE_STATFS, FUSE_SYNCFS, FUSE_DESTROY, FUSE_NOTIFY_REPLY) else (ino,)

    cdef int _check_handle(self, uint64_t fh) except -1:
        """Raise EIO for a file handle from before the node rejoined.  Linux sends some requests even for bad inodes."""
        if 0 < fh <= self.last_retired:
            raise OSError(errno.EIO, "the file was open when the node was fenced")
        return 0

    cdef tuple _decode_write(self, fuse_write_in* write, Request request):
        cdef char* data = self._take(write.size)
        cdef _Memory memory
        self._is_direct_write = write.write_flags & FUSE_WRITE_LOCKOWNER != 0
        if write.write_flags & FUSE_WRITE_CACHE:
            request.pages, request.pid = True, 0
        else:
            # Without a lock owner, the write went through the page cache, even if the file has O_DIRECT.
            request.flags = write.flags if self._is_direct_write else write.flags & ~O_DIRECT
            request.kills_set_ids = write.write_flags & FUSE_WRITE_KILL_SUIDGID != 0
        if write.size < ALIGNED_WRITE:
            return write.fh, write.offset, data[: write.size]
        if write.size > self._max_write // 2:
            memory, self.buffer = self.buffer, _Memory(self._max_write)
        else:
            # Copy the data.  Keeping the big buffer would waste most of it until writeback, and shrinking it would
            # fragment the heap.
            memory = _Memory(write.size)
            memcpy(memory.base + PAGE, data, write.size)
        memory.start, memory.end = PAGE, PAGE + write.size
        return write.fh, write.offset, memoryview(memory)

    cdef char* _take(self, size_t size) except NULL:
        if size > self._left:
            raise ValueError("the request is too short")
        self._at += size
        self._left -= size
        return self._at - size

    cdef uint64_t _number(self) except? 0:
        return (<uint64_t*>self._take(sizeof(uint64_t)))[0]

    cdef bytes _name(self):
        cdef char* end = <char*>memchr(self._at, 0, self._left)
        cdef size_t size = self._left if end == NULL else <size_t>(end - self._at)
        return self._take(size + 1)[:size]

    cdef bytes _name_in(self, uint64_t dir_ino, Request request):
        """Decode the name of a directory entry, and mark the request if the name refers to a control file."""
        name = self._name()
        if dir_ino >= self._control_ino or dir_ino == ROOT and name == self._control_name:
            request.is_control = True
        return name

    # -- replies -------------------------------------------------------------------------------------------------------

    cdef int _reply(self, Result kind, Request request, result) except -1:
        cdef fuse_entry_out* entry
        cdef fuse_open_out* opened
        cdef fuse_attr_out attributes
        cdef StatxOut extended
        cdef fuse_write_out count  # struct fuse_getxattr_out is the same
        cdef fuse_ioctl_out returned
        cdef uint64_t offset
        cdef Py_buffer view
        if kind == NOTHING:
            self._send(request, 0)
        elif kind == ENTRY:
            self._send(request, 0, (<Entry?>result).encoded(), sizeof(fuse_entry_out))
        elif kind == ATTRIBUTES and request.wants_birth_time:
            _encode_statx(<Entry?>result, &extended)
            self._send(request, 0, &extended, sizeof(extended))
        elif kind == ATTRIBUTES:
            entry = (<Entry?>result).encoded()
            attributes = fuse_attr_out(entry.attr_valid, entry.attr_valid_nsec, 0, entry.attr)
            self._send(request, 0, &attributes, sizeof(attributes))
        elif kind == OPENED:
            opened = self._opened(result)
            if self.caches_listings and request.name == "opendir":
                opened.open_flags |= CACHED_LISTING
            self._send(request, 0, opened, sizeof(fuse_open_out))
        elif kind == CREATED:
            entry = (<Entry?>(<tuple?>result)[2]).encoded()
            self._send(request, 0, entry, sizeof(fuse_entry_out), self._opened(result), sizeof(fuse_open_out))
        elif kind == RETURNED:
            returned, output = fuse_ioctl_out(result[0], 0, 0, 0), <bytes?>result[1]
            self._send(request, 0, &returned, sizeof(returned), <char*>output, len(output))
        elif kind == OFFSET:
            offset = result
            self._send(request, 0, &offset, sizeof(offset))
        elif kind == COUNT or kind == SIZED_DATA and not request.size:
            count = fuse_write_out(result if kind == COUNT else len(result), 0)
            request.size = count.size  # for `_count`
            self._send(request, 0, &count, sizeof(count))
        elif kind == SIZED_DATA and len(result) > request.size:
            self._send(request, errno.ERANGE)
        elif kind != NO_REPLY:
            PyObject_GetBuffer(result, &view, PyBUF_SIMPLE)
            request.size = view.len  # for `_count`
            try:
                self._send(request, 0, view.buf, view.len)
            finally:
                PyBuffer_Release(&view)
        return 0

    cdef fuse_open_out* _opened(self, tuple result) except NULL:
        cdef OpenReply reply = <OpenReply?>result[1]
        reply.out.fh = self.last_handle = self.last_handle + 1
        self.handles[reply.out.fh] = result[0]
        return &reply.out

    cdef int _fail(self, _Row row, Request request, error) except -1:
        """Reply with the errno of an exception."""
        cdef int number = error_number(self._errors, request, error)
        return 0 if row.result == NO_REPLY else self._send(request, number)

    cdef int _send(
        self, Request request, int error, void* first=NULL, size_t size=0, void* second=NULL, size_t second_size=0
    ) except -1:
        cdef fuse_out_header header = fuse_out_header(sizeof(header) + size + second_size, -error, request.unique)
        cdef iovec[3] parts = [iovec(&header, sizeof(header)), iovec(first, size), iovec(second, second_size)]
        if self._is_direct(request):
            data = PyMemoryView_FromMemory(<char*>first, size, PyBUF_READ) if size else b""
            send = self._direct.queue if self._is_batch else self._direct.send
            send(_owner(request), request, (<char*>&header)[: sizeof(header)], data)
            return 0
        # ENOENT and ENODEV are expected: the kernel forgets all requests when the connection ends.
        if writev(self._fd, parts, 3) < 0 and errno.errno not in (errno.ENOENT, errno.ENODEV):
            failure = OSError(errno.errno, "the kernel has rejected the reply")
            self._errors.unexpected(str(request), failure)
        return 0

    cdef bint _is_direct(self, Request request) except -1:
        """Return True if writing the reply could block on one of the caller's pages, so `DirectReplies` must write it.

        Root is trusted not to block deliberately.  But if its buffer maps one of our files, a page may stay locked
        until we answer another request.
        """
        return request.name == "read" and not request.pages and (request.uid != 0 or bool(self.mapped))


cpdef int error_number(errors, request, error) except -1:
    """Return the errno for an exception.  Corruption and unexpected exceptions are also counted in `errors`."""
    if not isinstance(error, (OSError, ScoutfsError)):
        errors.unexpected(str(request), error)
    elif error.errno == errno.EIO and not isinstance(error, (OSError, FileError)):
        errors.damaged(str(request), error)
    elif error.errno and 0 < error.errno < ERRNO_END:
        return error.errno
    return errno.EIO


async def _woken(coroutine):
    """Resume a parked coroutine and await its result."""
    try:
        trap = coroutine.send(WOKEN(None))
    except StopIteration as end:
        return end.value
    return await resume(coroutine, trap)


cdef bint _is_innermost(scope, task) except -1:
    """Return True if `scope` is the task's innermost cancel scope.  Nested scopes cannot be moved to another task."""
    # trio has no public interface for this; without these attributes, no read is parked
    return getattr(task, "_cancel_status", False) is getattr(scope, "_cancel_status", True)


cdef bint _has_request(int fd, double patience) noexcept:
    """Return True if a request, or the end of the connection, arrives within `patience` seconds."""
    cdef pollfd connection = pollfd(fd, POLLIN, 0)
    cdef double end = _now() + patience
    with nogil:
        while not poll(&connection, 1, 0) and _now() < end:
            sched_yield()  # the program that is to send it may need this processor
    return connection.revents != 0


cdef bint _wait(pollfd* fds, int count, double deadline, bint spins=True) noexcept:
    """Return True if a descriptor becomes ready before `deadline`."""
    cdef double begun = _now(), now = begun, pause
    cdef timespec timeout
    with nogil:
        while now < deadline:
            pause = deadline - now if now > begun + SPIN or not spins else 0
            timeout.tv_sec = <long>pause
            timeout.tv_nsec = <long>((pause - timeout.tv_sec) * 1e9)
            if ppoll(fds, count, &timeout, NULL) > 0:
                break
            if spins:
                sched_yield()  # the driver or the caller may need this processor
            now = _now()
    return now < deadline


cdef bint _is_for_root(Request request) except -1:
    """Return True if a request concerns the root directory or a name in it, other than the control directory."""
    if request.is_control:
        return False
    return request.ino == ROOT or request.name == "rename" and request.arguments[0].new_dir == ROOT


cdef tuple _owner(Request request):
    return request.uid, request.is_control


cdef tuple _decode_setattr(fuse_setattr_in* new, Request request):
    """Decode a SETATTR request into (inode number, `NewAttributes`, new size or None)."""
    cdef uint32_t touch = 1 << 7 | 1 << 8  # FATTR_ATIME_NOW and FATTR_MTIME_NOW
    cdef bint resizes = new.valid & FATTR_SIZE != 0
    request.flags = O_WRONLY if resizes and new.valid & BY_HANDLE else 0  # a truncate through a descriptor
    request.kills_set_ids = resizes and new.valid & FATTR_KILL_SUIDGID != 0
    values = (
        new.mode & 0o7777 if new.valid & FATTR_MODE else None,
        new.uid if new.valid & FATTR_UID else None,
        new.gid if new.valid & FATTR_GID else None,
        <int64_t>new.atime * NANOSECONDS + new.atimensec if new.valid & FATTR_ATIME else None,
        # A size change updates the mtime by itself.
        <int64_t>new.mtime * NANOSECONDS + new.mtimensec if new.valid & FATTR_MTIME and not resizes else None,
        new.valid & touch == touch,
    )
    return request.ino, new_tuple(NewAttributes, values), new.size if resizes else None


cdef void _encode_statx(Entry entry, StatxOut* out) noexcept:
    """Fill in the reply to STATX: the attributes that GETATTR would get, and the birth time."""
    cdef fuse_entry_out* basic = entry.encoded()
    cdef fuse_attr* attr = &basic.attr
    cdef statx* stat = &out.stat
    memset(out, 0, sizeof(StatxOut))
    out.attr_valid, out.attr_valid_nsec = basic.attr_valid, basic.attr_valid_nsec
    stat.stx_mask = STATX_BASIC_STATS | (STATX_BTIME if entry.has_birth_time else 0)
    stat.stx_ino, stat.stx_size, stat.stx_blocks, stat.stx_blksize = attr.ino, attr.size, attr.blocks, attr.blksize
    stat.stx_mode, stat.stx_nlink, stat.stx_uid, stat.stx_gid = attr.mode, attr.nlink, attr.uid, attr.gid
    stat.stx_rdev_major, stat.stx_rdev_minor = major(attr.rdev), minor(attr.rdev)
    stat.stx_atime.tv_sec, stat.stx_atime.tv_nsec = attr.atime, attr.atimensec
    stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec = attr.mtime, attr.mtimensec
    stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec = attr.ctime, attr.ctimensec
    stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec = entry.birth_seconds, entry.birth_nanoseconds


cdef object _call(handler, Request request):
    """Return `handler(*request.arguments, request)`, without allocating an argument tuple."""
    cdef PyObject* arguments[8]
    cdef size_t count = 0
    for argument in request.arguments:
        arguments[count] = <PyObject*>argument
        count += 1
    arguments[count] = <PyObject*>request
    return PyObject_Vectorcall(handler, arguments, count + 1, NULL)


cdef double _now() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec + now.tv_nsec * 1e-9
