"""Types of `writes.py` for Cython."""

cimport cython

from scoutfs.mount.fuse.protocol cimport Request
from scoutfs.mount.kernel_cache.inode_state cimport CachedInode, Pages
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache
from scoutfs.mount.kernel_cache.kernel_size cimport KernelSize

cdef int O_APPEND, O_DIRECT


@cython.final
cdef class KernelWrite:
    cdef KernelInodeCache _cache
    cdef CachedInode _found
    cdef Pages _cached
    cdef KernelSize _size
    cdef Request _request
    cdef object _ino, _offset, _length, _answered
    cdef readonly bint is_direct
    cdef bint _appends, _has_attempted, _has_hidden, _is_misplaced, _announces

    cpdef bint allows_at_once(self) except -1
    cpdef storing(self, start, end)
    cpdef written(self, old_size, done, actual_offset, length)
    cpdef before_reply(self, done)
    cpdef answered(self, bint is_complete)
    cdef bint _may_continue(self) except -1
    cdef _add_pages(self)
    cdef tuple _filled_pages(self)
