"""Types of `dentries.py` for Cython."""


cdef class CachedDentries:
    cdef readonly object _recent, _older
    cdef double _lifetime, _rotate_at

    cpdef add(self, dir_ino, bytes name, double now)
    cpdef drop_expired(self, double now)
    cpdef bint has(self, dir_ino) except -1
