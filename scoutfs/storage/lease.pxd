"""Types of `lease.py` for Cython."""

cimport cython


@cython.final
cdef class Lease:
    cdef public object now, ended, on_conflict, _changed
    cdef public double until

    cpdef bint is_valid(self) except -1
