"""Declarations of `item_map.pyx` for other compiled modules."""

cimport cython
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t

from scoutfs.format.layout cimport Key


cdef enum Flag:
    # see `Item`
    IS_DELETION = 1
    IS_DELTA = 2
    PERSISTENT = 4
    DIRTY = 8
    IS_COMPLETE = 16
    # A dirty item has one of these two flags, unless its current version is in the intent log.
    UNLOGGED = 32  # changed since the last call of `take_unlogged`
    BEING_LOGGED = 64  # returned by `take_unlogged`, but its record is not on stable storage yet
    UNSYNCED = 96  # either of them
    RECEIVED = 128  # from another node's parcel, and unchanged since


cdef struct Slot:
    # An item in the map.  The slot owns a reference to `lock` and one to `value`.
    Key key
    PyObject* lock
    PyObject* value
    uint64_t seq
    uint64_t only_in
    uint8_t flags


cdef struct Chunk:
    # A non-empty array of consecutive items.
    Key last
    Slot* slots
    int count
    int dirty_count


cdef struct Position:
    Py_ssize_t chunk
    int index


@cython.final
cdef class Item:
    cdef readonly bytes key, lock, value
    cdef readonly uint64_t seq, only_in
    cdef readonly bint is_deletion, is_delta, persistent, dirty, is_complete


@cython.final
cdef class ChangedItems:
    cdef readonly Py_ssize_t dirty_count, dirty_bytes, received_count
    cdef Chunk* _chunks
    cdef Py_ssize_t _count, _chunk_count, _capacity

    cpdef Item get(self, bytes key)
    cpdef Item first(self, bytes first, bytes last)
    cpdef bint is_complete(self, bytes key) except -1
    cpdef put(
        self, bytes lock, bytes key, bytes value, uint64_t seq,
        bint persistent=*, bint is_new_inode=*, bint is_deletion=*, bint is_delta=*,
    )
    cpdef drop(self, bytes key)

    cdef Slot* seek(self, const Key* key, Position* at) noexcept
    cdef Slot* step(self, Position* at) noexcept
    cdef Slot* find(self, const Key* key) noexcept

    cdef Slot* _insert(self, Position* at, const Key* key) except NULL
    cdef int _add_chunk(self, Py_ssize_t at) except -1
    cdef void _remove(self, Py_ssize_t at, int start, int stop) noexcept
