# cython: language_level=3, auto_pickle=False
# distutils: libraries = aio
"""Binding for libaio: direct I/O that Linux either starts immediately or rejects; see io_submit(2)."""

cimport cython
from cpython.buffer cimport PyBuffer_Release, PyBUF_SIMPLE, PyBUF_WRITABLE, PyObject_GetBuffer
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.errno cimport EAGAIN
from libc.stdint cimport uint64_t
from posix.time cimport timespec
from posix.unistd cimport close, read

import os

cdef extern from "<sys/eventfd.h>":
    int eventfd(unsigned int count, int flags)
    int EFD_CLOEXEC, EFD_NONBLOCK

cdef extern from "<libaio.h>":
    ctypedef struct io_context "struct io_context"
    struct iocb:
        void* data
        unsigned aio_rw_flags
    struct io_event:
        void* data
        unsigned long res
    int io_setup(int events, io_context** context)
    int io_destroy(io_context* context)
    int io_submit(io_context* context, long count, iocb** requests)
    int io_getevents(io_context* context, long least, long most, io_event* events, timespec* timeout)
    void io_prep_pread(iocb* request, int fd, void* memory, size_t size, long long offset)
    void io_prep_pwrite(iocb* request, int fd, void* memory, size_t size, long long offset)
    void io_set_eventfd(iocb* request, int fd)

cdef extern from "<errno.h>":
    int errno

cdef enum:
    RWF_DSYNC = 2  # Linux 4.13 added both flags to AIO, so a kernel that accepts one knows the other
    RWF_NOWAIT = 8
    EVENTS = 256  # maximum number of requests in flight
    BATCH = 128  # maximum number of requests per system call
    # With RWF_NOWAIT, Linux rejects a request that it would have to split.  Most devices accept 64 separate pages.
    REQUEST_MAX = 256 * 1024


@cython.final
cdef class _Submission:
    """The AIO requests of one transfer.  Each request in flight holds a reference, which keeps the buffers alive."""

    cdef object transfer
    cdef list memory
    cdef Py_ssize_t pending, missing
    cdef int error

    cdef int prepare(self, int fd, long long start, iocb* requests, int room) except -1:
        """Fill in the AIO requests for the transfer.  Return their number, or 0 if more than `room` are needed."""
        cdef bint writes = self.transfer.writes
        cdef unsigned flags = RWF_NOWAIT | (RWF_DSYNC if self.transfer.durable else 0)
        cdef Py_buffer view
        cdef Py_ssize_t at, size
        cdef long long offset
        cdef int count = 0
        for offset, buffer in self.transfer.spans:
            self.memory.append(memoryview(buffer))
            PyObject_GetBuffer(buffer, &view, PyBUF_SIMPLE if writes else PyBUF_WRITABLE)
            self.missing += view.len
            at = 0
            while at < view.len and count < room:
                size = min(view.len - at, REQUEST_MAX)
                if writes:
                    io_prep_pwrite(&requests[count], fd, <char*>view.buf + at, size, start + offset + at)
                else:
                    io_prep_pread(&requests[count], fd, <char*>view.buf + at, size, start + offset + at)
                requests[count].data, requests[count].aio_rw_flags = <void*>self, flags
                at, count = at + size, count + 1
            size = view.len
            PyBuffer_Release(&view)
            if at < size:
                return 0
        return count


@cython.final
cdef class Context:
    """Queue of AIO requests.  Not thread-safe.  Raises OSError if the host lacks AIO or has reached its AIO limit.

    fd: descriptor that becomes readable when `completed` may have results
    """

    cdef readonly int fd
    cdef io_context* _context

    def __cinit__(self):
        self.fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)
        error = errno if self.fd < 0 else -io_setup(EVENTS, &self._context)
        if error:
            raise OSError(error, os.strerror(error))

    def __dealloc__(self):
        if self._context != NULL:
            io_destroy(self._context)
        if self.fd >= 0:
            close(self.fd)

    def submit(self, int fd, long long start, transfers):
        """Start transfers with one system call.  `fd` must have O_DIRECT; offsets are relative to its byte `start`.

        Returns the number of leading transfers that were started, all of which `completed` will report.  If Linux
        accepted only part of the last one, it is reported with EAGAIN.  Raises OSError if the first transfer is
        rejected, in which case nothing was started.
        """
        cdef _Submission submission
        cdef iocb[BATCH] requests
        cdef iocb* pointers[BATCH]
        cdef int count = 0, added, at
        prepared = []
        for transfer in transfers:
            submission = _Submission.__new__(_Submission)
            submission.transfer, submission.memory = transfer, []
            if not (added := submission.prepare(fd, start, &requests[count], BATCH - count)):
                break
            prepared.append(submission)
            count += added
        for at in range(count):
            io_set_eventfd(&requests[at], self.fd)
            pointers[at] = &requests[at]
        count = io_submit(self._context, count, pointers)
        if count <= 0:
            raise OSError(-count or EAGAIN, os.strerror(-count or EAGAIN))
        for at in range(count):
            submission = <_Submission>requests[at].data
            submission.pending += 1
            Py_INCREF(submission)
        return prepared.index(submission) + 1

    def completed(self):
        """Return `(transfer, error)` for each finished transfer.

        `error` is 0 if all bytes were transferred, and EAGAIN if some were not, although no request has failed.
        """
        cdef io_event[EVENTS] events
        cdef timespec no_wait = timespec(0, 0)
        cdef uint64_t signals
        cdef _Submission submission
        cdef long result
        cdef int count = EVENTS, index
        ended = []
        read(self.fd, &signals, sizeof(signals))
        while count == EVENTS:
            count = io_getevents(self._context, 0, EVENTS, events, &no_wait)
            for index in range(count):
                submission, result = <_Submission>events[index].data, <long>events[index].res
                Py_DECREF(submission)
                submission.pending -= 1
                if result >= 0:
                    submission.missing -= result
                elif result != -EAGAIN:
                    submission.error = -result
                if not submission.pending:
                    ended.append((submission.transfer, submission.error or (EAGAIN if submission.missing else 0)))
        return ended
