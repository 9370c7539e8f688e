"""Types of `open_file.py` for Cython."""

cimport cython

from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache

cdef int O_ACCMODE, O_APPEND, O_RDONLY, O_RDWR, O_WRONLY


@cython.final
cdef class ReadWriteOpenFile:
    cdef readonly object ino, _runner, _known, _noted, _inode, _extents, _has_archive
    cdef readonly bint direct_io, may_be_mapped, flushes, _is_creator, _is_full, _is_reader, _keeps_waiting
    cdef public bint wants_recall
    cdef readonly int flags, _use
    cdef KernelInodeCache _cache
