"""Declarations of `items.pyx` for other compiled modules."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.client.volume.item_map cimport ChangedItems
from scoutfs.format.layout cimport ExtentItem, InodeItem, Key, Time
from scoutfs.mount.fastpath.trees cimport Found, Trees


cdef struct Entry:
    # directory entry of a name with this hash; `ino` is 0 if there is none
    uint64_t ino
    uint64_t hash
    uint64_t pos
    int type


cdef struct Extent:
    # extent of a file, in blocks
    uint64_t start
    uint64_t length
    ExtentItem item


@cython.final
cdef class Held:
    cdef Key start
    cdef bytes name
    cdef object mode
    cdef uint64_t version, generation, request


@cython.final
cdef class Change:
    cdef Key key
    cdef bytes lock, value
    cdef uint64_t version
    cdef int flags


@cython.final
cdef class Items:
    cdef object _client, _cache, _guard, _reader, _idle, _clock
    cdef ChangedItems _changed
    cdef Trees _trees
    cdef dict _locks, _deleted
    cdef list _held
    cdef long long _known_gen
    cdef uint64_t _request
    cdef list changes
    cdef Py_ssize_t change_count
    cdef uint64_t seq
    cdef Time now

    cdef int begin(self) except -1
    cdef int _begin(self) except -1
    cdef object begin_change(self)
    cdef Held inode_lock(self, uint64_t ino, object mode)
    cdef Held lock(self, Key start, object mode)

    cdef bint read_inode(self, uint64_t ino, InodeItem* inode) except -1
    cdef Entry find_entry(self, uint64_t dir_ino, bytes name) except *
    cdef bint has_xattr(self, uint64_t ino, InodeItem* inode, uint64_t hash) except -1
    cdef bint has_any(self, uint64_t ino, int first_type, int last_type) except -1
    cdef bint find_extent(self, uint64_t ino, uint64_t block, uint64_t total, Extent* extent) except -1
    cdef bytes read_block(self, object space, uint64_t blkno)
    cdef bint _first(self, Key low, Key high, Found* found) except -1
    cdef bint _stored(self, const Key* key, Found* found) except -1

    cdef int create(self, Held lock, Key key, bytes value, bint is_new) except -1
    cdef int delete(self, Held lock, Key key, bint is_known) except -1
    cdef int create_extent(self, Held lock, uint64_t ino, Extent* extent) except -1
    cdef int delete_extent(self, Held lock, uint64_t ino, Extent* extent) except -1
    cdef int set_orphan(self, Held lock, uint64_t ino, bint is_orphan) except -1
    cdef int index(self, int type, Held lock, uint64_t ino, uint64_t old, uint64_t new) except -1
    cdef int create_inode(self, Held lock, uint64_t ino, InodeItem* inode) except -1
    cdef int update_inode(self, Held lock, uint64_t ino, InodeItem* inode) except -1
    cdef uint64_t allocate(self, object space, uint64_t count) except 0
    cdef int apply(self) except -1
    cdef int _force(self, Held lock, Held primary, Key key, bytes value, int flags) except -1
    cdef int _add(self, Held lock, const Key* key, bytes value, uint64_t version, int flags) except -1
