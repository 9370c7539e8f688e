"""Cython type declarations for `lock_client.py`."""

cimport cython
from libc.stdint cimport uint64_t

cdef uint64_t _GROUP
cdef object _READ, _WRITE


@cython.final
cdef class _Lock:
    cdef public object start, end, mode, invalidating_mode, users, waiters, invalidations, late_grant
    cdef public object write_seq
    cdef public long long refresh_gen, uses
    cdef public bint request_pending, is_written

    cpdef bint admits(self, wanted) except -1


@cython.final
cdef class LockClient:
    cdef dict __dict__
    cdef public object _locks
    cdef readonly object _idle

    @cython.locals(lock=_Lock)
    cpdef write_seq(self, start)

    @cython.locals(lock=_Lock)
    cpdef inode_gen(self, uint64_t ino)

    @cython.locals(lock=_Lock)
    cpdef bint use_briefly(self, request, long long known_gen) except -1
