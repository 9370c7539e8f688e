"""Types of `block_runs.py` for Cython."""

cimport cython

cdef long long BLOCK_SIZE


@cython.final
@cython.freelist(16)
cdef class Run:
    cdef readonly long long start, end, first, buffer_blocks
    cdef readonly object contents, buffer

    cpdef Run part(self, long long start, long long end)


@cython.final
cdef class BlockRuns:
    cdef readonly long long count, held
    cdef dict _users
    cdef list _runs

    @cython.locals(index=Py_ssize_t, stop=Py_ssize_t)
    cpdef put(self, Run run)
    @cython.locals(index=Py_ssize_t, stop=Py_ssize_t, run=Run, old=list, kept=list, removed=list)
    cpdef list cut(self, long long start, long long end)
    @cython.locals(runs=list, old=Run, run=Run)
    cpdef list take(self, list written)
    @cython.locals(index=Py_ssize_t, stop=Py_ssize_t, run=Run)
    cpdef list find(self, long long start, long long end)
    cdef Run _last(self)
    @cython.locals(users=Py_ssize_t)
    cdef _hold(self, Run run)
    @cython.locals(users=Py_ssize_t)
    cdef _release(self, Run run)
    @cython.locals(index=Py_ssize_t, middle=Py_ssize_t, stop=Py_ssize_t, run=Run)
    cdef (Py_ssize_t, Py_ssize_t) _span(self, long long start, long long end)


@cython.locals(run=Run, room=cython.longlong, start=cython.longlong, end=cython.longlong)
cpdef list in_transfers(runs, long long blocks_max, Py_ssize_t extents_max)


@cython.locals(size=Py_ssize_t)
cdef long long _blocks_in(buffer) except -1
