# cython: language_level=3, auto_pickle=False
"""The lane, which serves small direct reads from extent tables.  `lane.pyi` documents the interface."""

cimport cython
from libc.errno cimport EOPNOTSUPP
from libc.stdint cimport uint64_t

from scoutfs.mount.fuse.protocol cimport Request

import mmap
import time

from scoutfs.host.memory import scaled
from scoutfs.storage.aio import Context
from scoutfs.storage.transfers import start_collecting

cdef enum:
    BLOCK = 4096
    SIZE_MAX = 65536  # bytes of the largest read
    BUFFER = SIZE_MAX + BLOCK  # a read need not be aligned
    BATCH = 8  # number of reads that are submitted together
    SHARE = 3  # a user may have this many times as many buffers as are left for the others

READS_MAX = scaled(256)


@cython.final
@cython.freelist(32)
cdef class LaneRead:
    cdef readonly Request request
    cdef readonly double begun
    cdef readonly object spans
    cdef readonly bint writes, durable  # for `Context`
    cdef Lane lane
    cdef object file, table, serial, buffer, then
    cdef Py_ssize_t skipped, size
    cdef uint64_t round
    cdef bint has_data

    def result(self):
        tables = self.lane.tables
        if not self.has_data or not self.lane.is_current(self.request, self.table) or self.table.serial != self.serial:
            return None
        if self.then is not None:
            self.then()
        tables.served(self.file, self.table)
        return self.buffer[self.skipped : self.skipped + self.size]


@cython.final
cdef class Lane:
    cdef public object answer
    cdef readonly object tables
    cdef readonly int fd
    cdef readonly dict unanswered
    cdef object _device, _descriptor, _context, _prepare_read, _generation
    cdef dict _published, _pending, _by_user
    cdef list _free, _unsubmitted, _ended
    cdef uint64_t _round

    def __init__(self, device, tables, prepare_read):
        self.tables, self._published, self._generation = tables, tables.published, tables.generation
        self._device, self._descriptor, self._pending = device, device.aio_descriptor, device.health.pending
        self._prepare_read, self.fd = prepare_read, -1
        self.unanswered, self._by_user, self._unsubmitted, self._ended = {}, {}, [], []

    def pending(self):
        return [(<LaneRead>read).request for read in self.unanswered.values()]

    def has_room(self, uid):
        return self._free is None or self._by_user.get(uid, 0) < SHARE * len(self._free)

    def take(self, Request request, file, double begun):
        cdef uint64_t offset = request.arguments[1], size = request.arguments[2]
        cdef uint64_t start = offset // BLOCK, end = (offset + size + BLOCK - 1) // BLOCK
        if not 0 < size <= SIZE_MAX or self._descriptor is None:
            return False
        table = self._published.get(request.ino)
        if table is None or not self.is_current(request, table) or table.pieces(start, end) is None:
            table = self.tables.publish(request.ino, start, end)
            if table is None:
                return False
        cdef LaneRead read = LaneRead.__new__(LaneRead)
        read.serial = table.serial
        if offset + size > table.inode.size or (pieces := table.pieces(start, end)) is None or not self._start():
            return False
        read.spans, read.then = self._prepare_read(pieces, self._free[-1][: (end - start) * BLOCK])
        read.lane, read.request, read.begun, read.file, read.table = self, request, begun, file, table
        read.buffer, read.skipped, read.size, read.round = self._free.pop(), offset % BLOCK, size, self._round
        self._by_user[request.uid] = self._by_user.get(request.uid, 0) + 1
        self.unanswered[request.unique] = read
        if read.spans:
            self._unsubmitted.append(read)
            if len(self._unsubmitted) == BATCH:
                self.submit()
        else:
            self._end(read, 0)
        return True

    cpdef submit(self):
        cdef Py_ssize_t count
        reads = self._unsubmitted
        while reads:
            try:
                count = self._context.submit(self._descriptor, self._device.start, reads) if self._is_open() else 0
                error = -1
            except OSError as refusal:
                count, error = 0, refusal.errno
            now = time.monotonic()
            for read in reads[:count]:
                self._pending[id(read)] = now
            if not count:
                self._end(reads[0], error)
            del reads[: count or 1]

    cpdef flush(self):
        self.submit()
        if self._ended:
            ended, self._ended = self._ended, []
            self.answer([read for read in ended if self.unanswered.pop((<LaneRead>read).request.unique, None)])
            for read in ended:
                self._release(read)

    def collect(self):
        for read, error in self._context.completed():
            del self._pending[id(read)]
            self._end(read, error)
        self.flush()

    def give_up_overdue(self):
        overdue = [read for read in self.unanswered.values() if (<LaneRead>read).round != self._round]
        self._round += 1
        for read in overdue:
            del self.unanswered[(<LaneRead>read).request.unique]
        self.answer(overdue)

    cdef bint is_current(self, Request request, table) except -1:
        return self._generation(request.ino) == table.generation

    cdef bint _is_open(self) except -1:
        return self._descriptor is not None and self._device.lease.is_valid()

    cdef bint _start(self) except -1:
        """Get the queue and the buffers when they are first needed.  Return False if Linux refuses."""
        if self._context is None:
            try:
                memory = memoryview(mmap.mmap(-1, READS_MAX * BUFFER, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
                self._context = Context()
            except OSError:
                self._descriptor = None
                return False
            self._free = [memory[at : at + BUFFER] for at in range(0, len(memory), BUFFER)]
            self.fd = self._context.fd
            start_collecting(self.fd, self.collect)
        return True

    cdef _end(self, LaneRead read, int error):
        if error == EOPNOTSUPP:
            self._descriptor = None  # the driver does not support non-blocking I/O
        read.has_data = not error
        self._ended.append(read)

    cdef _release(self, LaneRead read):
        self._free.append(read.buffer)
        if count := self._by_user.pop(read.request.uid) - 1:
            self._by_user[read.request.uid] = count
