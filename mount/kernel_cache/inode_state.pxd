"""Types of `inode_state.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.kernel_cache.kernel_size cimport KernelSize

cdef unsigned int _SET_IDS


@cython.final
cdef class Pages:
    cdef readonly object end
    cdef readonly double last_page_read_at
    cdef readonly unsigned long long additions, last_page_reads
    cdef object _start, _gap_from
    cdef int _invalidations
    cdef bint _may_miss_write
    cdef unsigned long long _bypasses
    cdef tuple _pending, _refills, _unfilled
    cdef dict _readers

    cpdef add_reader(self, pid, uid)


@cython.final
cdef class CachedInode:
    cdef public long long lookups
    cdef public unsigned long long listed_in, shared, data_changes
    cdef public bint unlinked, may_be_deleted, kept, has_acls, proved, set_ids, has_lock_moved, has_old_birth_time
    cdef readonly int opens, mappable_handles, writers, cached_writers, flushers
    cdef long long _first_size
    cdef unsigned int _mode, _uid, _gid, _nlink
    cdef public object latest, birth_time
    cdef object _read_at, _read_ctime
    cdef KernelSize _size
    cdef Pages _pages

    cpdef Pages pages(self)
    cpdef KernelSize size_state(self)
    @cython.locals(size=KernelSize, present=cython.longlong)
    cpdef bint replied(self, InodeItem inode, bint is_current) except -1
    cpdef size_shown(self, InodeItem inode)
    cpdef atime_shown(self, InodeItem inode)
    cpdef bint is_unread(self, InodeItem inode) except -1
    cpdef count_handle(self, int change, int use, bint flushes)
