"""Declarations of `batch.pyx` for other compiled modules."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.files.inode_item cimport InodeItem


@cython.final
cdef class ItemChange:
    cdef readonly object kind
    cdef readonly bytes key, value, lock, primary


@cython.final
cdef class WriteBatch:
    cdef readonly object context, now, store, transaction, space, quotas
    cdef readonly uint64_t seq
    cdef readonly int fmt_vers
    cdef object _locks, _progress
    cdef dict _asked, _changes, _inodes
    cdef list _keys
    cdef tuple _allocated, _writes, _afterwards
    cdef bint _lacks_locks
    cdef uint64_t _last_group, _other_group
    cdef bytes _last_lock, _other_lock

    cpdef run(self, operation, tuple a, dict k)
    cpdef apply(self)
    cpdef discard(self)
    cpdef need(self, request)
    cpdef need_space(self)
    cpdef will_open(self, uint64_t ino)
    cpdef InodeItem open(self, uint64_t ino)
    cpdef set(self, InodeItem inode)
    cpdef add_inode(self, InodeItem inode)
    cpdef delete_inode(self, InodeItem inode)
    cpdef set_orphan(self, uint64_t ino, bint orphan)
    cpdef create(self, bytes key, bytes value)
    cpdef update(self, bytes key, bytes value)
    cpdef delete(self, bytes key)
    cpdef bytes lookup(self, bytes key)
    cpdef next(self, bytes key, bytes last=*)
    cpdef items(self, bytes first=*, bytes last=*)

    cdef bytes _ask(self, request)
    cdef bytes _inode_lock(self, uint64_t ino)
    cdef _check_locks(self)
    cdef list _changed_in(self, bytes first, bytes last)
    cdef _put(self, kind, bytes key, bytes value, bytes lock, bytes primary)
    cdef Py_ssize_t _finish_inodes(self) except? -1
    cdef _index(self, int type, uint64_t ino, uint64_t old, uint64_t new)
    cdef _put_index(self, kind, int type, uint64_t ino, uint64_t seq)


cpdef bytes item_key(uint64_t ino, int type, uint64_t second, uint64_t third)
