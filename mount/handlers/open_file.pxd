"""Types of `open_file.py` for Cython."""

cimport cython

from scoutfs.mount.handlers.write cimport Write
from scoutfs.mount.kernel_cache.handles cimport KernelHandle
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache

cdef int O_APPEND


@cython.final
cdef class ReadWriteOpenFile:
    cdef readonly object ino, _runner, _known, _noted, _inode, _extents, _has_archive
    cdef readonly bint may_be_mapped, _is_creator, _is_full, _is_reader, _keeps_waiting
    cdef public bint wants_recall
    cdef readonly int flags
    cdef readonly KernelHandle kernel
    cdef KernelInodeCache _cache
