"""Declarations for `load.pyx`."""

cimport cython
from libc.stdint cimport uint16_t, uint32_t, uint64_t

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass

cdef enum:
    THREAD_ROWS = 1024
    USER_ROWS = 256  # for the requests of further threads
    LOAD_SLOTS = 4096  # a power of two, well above the number of rows
    NAME_SIZE = 17  # TASK_COMM_LEN and a newline

cdef struct Sums:
    uint64_t requests, read_bytes, written_bytes, nanoseconds

cdef struct Name:
    int length
    char[NAME_SIZE] text

cdef struct CallerRow:
    uint32_t uid, tid
    Name program, parent
    Sums sums


@cython.final
cdef class Load:
    cdef pthread_mutex_t _mutex
    cdef Sums _totals
    cdef int _wake_fd
    cdef int _used
    cdef int _leader  # the latest parent, which a loop of short programs repeats
    cdef Name _leader_name
    cdef CallerRow[THREAD_ROWS + USER_ROWS + 1] _rows
    cdef uint16_t[LOAD_SLOTS] _slots  # hash table of row numbers, from 1

    cdef void add(self, uint32_t uid, uint32_t tid, uint64_t read, uint64_t written, double seconds) noexcept nogil
    cdef CallerRow* _row(self, uint32_t uid, uint32_t tid, int limit) noexcept nogil
    cdef void _name(self, CallerRow* row) noexcept nogil
