"""Cython type declarations for `inodes.py`."""

import cython

cdef unsigned long long _GROUP


cdef class OpenInodes:
    cdef dict _groups
    cdef readonly object dropped

    @cython.locals(bits=bytearray)
    cpdef add(self, unsigned long long ino)

    @cython.locals(bits=bytearray)
    cpdef discard(self, unsigned long long ino, bint unlinked=*)
