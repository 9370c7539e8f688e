"""Types of `access_times.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache
from scoutfs.mount.handlers.pending_reads cimport PendingRead, PendingReads
from scoutfs.mount.handlers.recent_uses cimport RecentUses


@cython.final
cdef class AccessTimes:
    cdef KernelInodeCache _cache
    cdef readonly object _client, _mode, _mode_checked_at, _crowded, _links
    cdef bint _is_judging, _is_noatime
    cdef readonly RecentUses _uses
    cdef readonly PendingReads _pending

    cpdef bint opened(self, InodeItem inode, int flags, bint is_new, uid=*) except -1
    cdef bint _counts(self, now) except -1
    cdef _note(self, InodeItem inode, now)
