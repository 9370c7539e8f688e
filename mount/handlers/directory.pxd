"""Types of `directory.py` for Cython."""

cimport cython

from scoutfs.files.data.unwritten cimport read_recounted_inode
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache
from scoutfs.mount.kernel_cache.replies cimport Replies


@cython.final
cdef class Lister:
    cdef KernelInodeCache _cache
    cdef Replies _replies
    cdef object _client, _report, _reader, _room


@cython.final
cdef class OpenDirectory:
    cdef Lister _lister
    cdef readonly object ino, _pid
