"""Types of `lease.py` for Cython."""

cimport cython


@cython.final
cdef class Lease:
    cdef dict __dict__
    cdef public object now
    cdef public double until

    cpdef bint is_valid(self) except -1
