"""Cython type declarations for `mutex.py`."""

cdef class _Guard:
    cdef readonly bint held
    cdef object _lock


cdef class MetadataMutex:
    cdef public object space
    cdef object _reader, _quick_reads
    cdef readonly _Guard _guard
    cdef bint _is_trying, _has_read

    cpdef try_run(self, function, tuple a)
    cdef _in_memory(self, function, tuple a)
