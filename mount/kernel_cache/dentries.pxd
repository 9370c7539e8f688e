"""Types of `dentries.py` for Cython."""


cdef class CachedDentries:
    cdef readonly object _recent, _older, _surplus, _expire_surplus
    cdef readonly Py_ssize_t _count, _older_count
    cdef double _lifetime, _rotate_at
    cdef bint _is_expiring

    cpdef bint hand_out(self, dir_ino, bytes name, double now, bint is_directory=*) except -1
    cpdef add(self, dir_ino, bytes name)
    cpdef bint has_room(self, double now) except -1
    cpdef bint has(self, dir_ino) except -1
