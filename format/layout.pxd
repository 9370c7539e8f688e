"""C structures of keys and items, and functions on keys (spec 01 §3, §4).  For little-endian hosts only."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t


cdef extern from "<endian.h>" nogil:
    uint64_t htobe64(uint64_t)
    uint64_t be64toh(uint64_t)


cdef struct Key:
    # The on-disk layout.  Five bytes of padding follow.
    uint64_t first
    uint64_t second
    uint64_t third
    uint8_t fourth
    uint8_t zone
    uint8_t type


cdef packed struct KeyBytes:
    # sort form of a key, see `scoutfs.files.items.key_of`
    uint8_t zone
    uint64_t first
    uint8_t type
    uint64_t second
    uint64_t third
    uint8_t fourth


cdef packed struct Time:
    int64_t seconds
    uint32_t nanoseconds
    uint32_t padding


cdef packed struct InodeValue:
    # format version 2
    uint64_t size
    uint64_t meta_seq
    uint64_t data_seq
    uint64_t data_version
    uint64_t online_blocks
    uint64_t offline_blocks
    uint64_t next_readdir_pos
    uint64_t next_xattr_id
    uint64_t version
    uint32_t nlink
    uint32_t uid
    uint32_t gid
    uint32_t mode
    uint32_t rdev
    uint32_t flags
    Time atime
    Time ctime
    Time mtime
    Time crtime
    uint64_t proj


cdef inline Key key_of(int zone, uint64_t first, int type, uint64_t second, uint64_t third) noexcept:
    """Return the key with these fields."""
    return Key(first, second, third, 0, zone, type)


cdef inline int compare(const Key* one, const Key* other) noexcept:
    """Return a negative number if `one` sorts before `other`, 0 if they are equal, else a positive number."""
    if one.zone != other.zone:
        return <int>one.zone - <int>other.zone
    if one.first != other.first:
        return -1 if one.first < other.first else 1
    if one.type != other.type:
        return <int>one.type - <int>other.type
    if one.second != other.second:
        return -1 if one.second < other.second else 1
    if one.third != other.third:
        return -1 if one.third < other.third else 1
    return <int>one.fourth - <int>other.fourth


cdef inline int parse_key(bytes sort_form, Key* key) except -1:
    """Set the fields of `key`, but not its padding.  Raises ValueError if the sort form has a wrong length."""
    if sort_form is None or PyBytes_GET_SIZE(sort_form) != sizeof(KeyBytes):
        raise ValueError("the sort form of a key has 27 bytes")
    cdef KeyBytes* fields = <KeyBytes*>PyBytes_AS_STRING(sort_form)
    key.zone, key.type, key.fourth = fields.zone, fields.type, fields.fourth
    key.first, key.second, key.third = be64toh(fields.first), be64toh(fields.second), be64toh(fields.third)
    return 0


cdef inline bytes sort_form(const Key* key):
    """Return the sort form of a key."""
    cdef KeyBytes fields
    fields.zone, fields.type, fields.fourth = key.zone, key.type, key.fourth
    fields.first, fields.second, fields.third = htobe64(key.first), htobe64(key.second), htobe64(key.third)
    return PyBytes_FromStringAndSize(<char*>&fields, sizeof(fields))
