"""Types of `block_runs.py` for Cython."""

cimport cython

cdef long long BLOCK_SIZE


@cython.final
@cython.freelist(16)
cdef class Run:
    cdef readonly long long start, end, first
    cdef readonly object contents

    cpdef Run part(self, long long start, long long end)


@cython.final
cdef class BlockRuns:
    cdef readonly long long count, held
    cdef dict _users
    cdef list _starts, _runs

    @cython.locals(index=Py_ssize_t)
    cpdef put(self, Run run)
    @cython.locals(index=Py_ssize_t, stop=Py_ssize_t, run=Run, old=list, kept=list, removed=list)
    cpdef list cut(self, long long start, long long end)
    @cython.locals(run=Run)
    cpdef list take(self, Run written)
    @cython.locals(index=Py_ssize_t, stop=Py_ssize_t, run=Run)
    cpdef list find(self, long long start, long long end)
    cdef Run _last(self)
    cdef _hold(self, Run run)
    cdef _release(self, Run run)
    @cython.locals(index=Py_ssize_t, run=Run)
    cdef tuple _span(self, long long start, long long end)


@cython.locals(size=Py_ssize_t)
cdef long long _blocks_in(buffer) except -1
