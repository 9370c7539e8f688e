"""Declarations of `point_reads.pyx` for other compiled modules."""

cimport cython


@cython.final
cdef class PointReader:
    cdef object _snapshot
    cdef dict _by_group, _by_root
    cdef Py_ssize_t _passed_max
    cdef readonly Py_ssize_t passed

    cpdef tuple first(self, bytes low, bytes high)
