"""Declarations of `replies.pyx` for other compiled modules."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.format.layout cimport InodeItem
from scoutfs.mount.fastpath.items cimport Held
from scoutfs.mount.kernel_cache.dentries cimport CachedDentries
from scoutfs.mount.kernel_cache.inode_state cimport CachedInode


@cython.final
cdef class Replies:
    cdef object _files, _cache, _groups, _directories, _notifications, _clock, _open_inodes, _dropped_inodes
    cdef dict _inodes, _cached_directories, _listings
    cdef CachedDentries _names

    cdef object entry(self, uint64_t dir_ino, bytes name, Held lock, uint64_t ino, InodeItem* inode, Held own)
    cdef object negative_entry(self, uint64_t dir_ino, bytes name, Held lock)
    cdef object attributes(self, CachedInode known, uint64_t ino, InodeItem* inode, double timeout)
    cdef tuple opened(self, uint64_t ino, InodeItem* inode, int flags)
    cdef int close(self, object file) except -1
    cdef int forget(self, object ino, long long count) except -1
    cdef int lost_a_name(self, object ino) except -1
    cdef CachedInode _known(self, object ino)
    cdef double _name_timeout(self, uint64_t dir_ino, bytes name, Held lock, bint is_directory) except -1
    cdef bint _is_contended(self, double lost_at) except -1


cdef int check_usual(uint64_t ino, InodeItem* inode) except -1
cdef object inode_of(uint64_t ino, InodeItem* inode)
