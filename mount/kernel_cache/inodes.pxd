"""Types of `inodes.py` for Cython."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.kernel_cache.dentries cimport CachedDentries
from scoutfs.mount.kernel_cache.directories cimport DirectoryCache
from scoutfs.mount.kernel_cache.inode_state cimport CachedInode

cdef double NEVER


@cython.final
cdef class _Group:
    cdef public double lost_at, taken_at


@cython.final
cdef class KernelInodeCache:
    cdef dict __dict__
    cdef public object _client, _notifications, _groups, _drop_above, sizes, moved_directories, directory_names
    cdef readonly set watched
    cdef readonly DirectoryCache directories
    cdef readonly dict _inodes, _recipients
    cdef readonly CachedDentries dentries
    cdef readonly object forced_lookups
    cdef long long _room_for_names
    cdef bint _can_force
    cdef double _reach_due

    @cython.locals(found=CachedInode)
    cpdef CachedInode known(self, ino)
    cpdef CachedInode remember(self, ino)

    @cython.locals(found=CachedInode)
    cpdef forget(self, ino, long long count)

    @cython.locals(found=CachedInode)
    cpdef closed(self, ino, int use=*, bint flushes=*)
    @cython.locals(found=CachedInode)
    cpdef opened(self, ino, int use=*, inode=*, bint flushes=*)
    cdef _drop_if_unused(self, ino, CachedInode found)

    @cython.locals(found=CachedInode)
    cpdef double attribute_timeout(self, ino, bint named=*) except -1
    cpdef created(self, ino)
    @cython.locals(found=CachedInode)
    cpdef introduced(self, dir_ino, ino, bint keeps, bint is_directory=*)

    cpdef double name_timeout(self, dir_ino, bytes name, ino, pid) except -1
    @cython.locals(now=double, timeout=double)
    cpdef double keep_name(self, dir_ino, bytes name, ino, pid) except -1
    cdef _replied(self, dir_ino, bytes name, pid)
    cpdef bint keeps_dentries(self, dir_ino, generation) except -1
    cdef _Group _group(self, uint64_t ino)
    cdef bint _is_contended(self, double lost_at) except -1
