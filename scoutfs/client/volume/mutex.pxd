"""Cython type declarations for `mutex.py`."""

cdef class _Guard:
    cdef readonly bint held
    cdef object _lock


cdef class MetadataMutex:
    cdef public object space
    cdef object _reader
    cdef readonly _Guard _guard

    cpdef try_run(self, function, tuple a)
    cdef _in_memory(self, function, tuple a)
