"""Types of `handles.py` for Cython."""

cimport cython

from scoutfs.mount.kernel_cache.inode_state cimport CachedInode
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache

cdef int O_ACCMODE, O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY


@cython.final
cdef class KernelHandle:
    cdef KernelInodeCache _cache
    cdef CachedInode _found
    cdef readonly object ino
    cdef readonly bint direct_io, may_be_mapped, exposes_pages
    cdef readonly int flags
    cdef int _use
    cdef bint _flushes

    cpdef reply(self)
    cpdef bint close(self) except -1
    cpdef read(self)
    cpdef bint fills(self, start, end) except -1
