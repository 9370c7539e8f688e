"""Types of `directories.py` for Cython."""

cimport cython

from scoutfs.files.batch cimport ItemChange


@cython.final
cdef class DirectoryCache:
    cdef readonly object _inodes, _count
    cdef readonly dict _cached

    @cython.locals(change=ItemChange)
    cpdef changed(self, changes)
    cpdef outdate(self, ino)
    cpdef settle(self, dir_ino, ino)
