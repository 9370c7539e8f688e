"""Types of `dentries.py` for Cython."""

cimport cython


@cython.final
cdef class DirectoryDentries:
    cdef public dict trusted, grants, suspects, expiring
    cdef public bint was_revoked, is_unsafe
    cdef readonly long long doubts
    cdef public double trusted_until, suspects_until

    cpdef acquit(self, bytes name)


@cython.final
cdef class CachedDentries:
    cdef object _generation, _inodes
    cdef readonly dict directories
    cdef readonly set moving

    @cython.locals(record=DirectoryDentries)
    cpdef add(self, dir_ino, bytes name, ino, double until)
    @cython.locals(record=DirectoryDentries)
    cpdef remove(self, dir_ino, bytes name)
    cpdef bint is_unsafe(self, dir_ino) except -1
    @cython.locals(record=DirectoryDentries)
    cdef DirectoryDentries _record(self, dir_ino)


cdef _lock_of(ino)
