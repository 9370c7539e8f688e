"""Declarations of `trees.pyx` for other compiled modules."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.format.layout cimport Key


cdef struct Found:
    # item that was read; `value` is valid until the next read or change
    Key key
    uint64_t seq
    const char* value
    Py_ssize_t size
    bint is_deletion


@cython.final
cdef class Trees:
    cdef object _cache, _snapshot, _reads
    cdef dict _by_group, _by_root

    cdef int begin(self) except -1
    cdef bint first(self, const Key* low, bint is_included, const Key* high, Found* found) except -1
    cdef list _trees(self, const Key* key)
