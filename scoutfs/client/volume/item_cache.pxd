"""Cython type declarations for `item_cache.py`."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from scoutfs.client.volume.item_map cimport ChangedItems, Item
from scoutfs.files.batch cimport ItemChange
from scoutfs.metadata.point_reads cimport PointReader

cdef object _CREATE, _DELETE, _DELTA, _CREATE_FORCE, _DELETE_FORCE
cdef int _FS, _INODE_INDEX, _INODE, _TYPE_AT, _SINGLY, _FEW


@cython.final
cdef class ItemCache:
    cdef public object blocks, barrier, report_changes, _write_seq
    cdef public uint64_t transaction_seq
    cdef public long long known_gen
    cdef readonly object _snapshot
    cdef readonly ChangedItems _items
    cdef readonly list _gaps
    cdef readonly dict _arrived, _adoptable, _passed_on
    cdef readonly object _barrier_of_roots
    cdef readonly set new_inodes
    cdef readonly Py_ssize_t deletions
    cdef PointReader _points

    cpdef bytes lookup(self, bytes key)

    @cython.locals(passed=Py_ssize_t, at=Py_ssize_t)
    cpdef tuple next(self, bytes key, bytes last=*)
    cdef Py_ssize_t _passed_in_trees(self) except -1
    cdef tuple _stored_first(self, bytes first, bytes last)
    cdef bytes _stored_value(self, bytes key)

    @cython.locals(change=ItemChange)
    cpdef apply(self, list changes, write=*)
    cdef bint _check(self, ItemChange change) except -1

    @cython.locals(seq=uint64_t, other=uint64_t)
    cdef _apply(self, ItemChange change, bint persistent)


cdef bint _is_one_inode(bytes first, bytes last) except -1

@cython.locals(second=uint64_t, byte=uint8_t)
cdef uint64_t _second_of(bytes key) except? 0
