"""Declarations of `block_codec.pyx` for other compiled modules."""

from libc.stdint cimport uint8_t, uint16_t, uint64_t

from scoutfs.format.layout cimport Key


cdef struct Item:
    uint16_t parent
    uint16_t left
    uint16_t right
    uint8_t height
    uint8_t node_padding
    Key key
    uint64_t seq
    uint16_t val_off
    uint16_t val_len
    uint8_t flags
    uint8_t padding[3]


cdef enum Kind:
    KEYS
    SEQS
    FLAGS
    VALUES


cdef class Memory:
    cdef char* block


cdef class Column:
    cdef Memory _memory
    cdef const Item* _items
    cdef Py_ssize_t _count
    cdef Kind _kind

    cdef object _at(self, Py_ssize_t index)
