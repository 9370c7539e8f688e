# cython: language_level=3, auto_pickle=False
"""Mutable inode stored in C fields (spec 06 §2).  `inode_item.pyi` documents the interface."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport INT64_MAX, int64_t
from libc.string cimport memcpy
from posix.stat cimport S_ISDIR, S_ISLNK, S_ISREG

from scoutfs.format.layout cimport InodeValue, Key, key_of, sort_form

import errno
import os

from scoutfs.files.inode import Inode, decode_stored_inode
from scoutfs.format.inode import InodeFlag
from scoutfs.format.keys import FsType, Zone

cdef enum:
    NANOSECONDS = 1000000000

cdef int FS = Zone.FS, INODE = FsType.INODE
cdef uint32_t RETENTION = InodeFlag.RETENTION


@cython.final
@cython.freelist(16)
cdef class InodeItem:
    def __init__(self, inode):
        (
            self.ino, self.size, self.meta_seq, self.data_seq, self.data_version, self.online_blocks,
            self.offline_blocks, self.next_readdir_pos, self.next_xattr_id, self.version, self.nlink, self.uid,
            self.gid, self.mode, self.rdev, self.flags, atime, ctime, mtime, crtime, self.proj,
        ) = inode
        self.access_time, self.change_time = _time(atime), _time(ctime)
        self.modification_time, self.creation_time = _time(mtime), _time(crtime)

    def frozen(self):
        return Inode._make([getattr(self, name) for name in Inode._fields])

    @property
    def is_directory(self):
        return S_ISDIR(self.mode)

    @property
    def is_regular(self):
        return S_ISREG(self.mode)

    @property
    def is_symlink(self):
        return S_ISLNK(self.mode)

    @property
    def posix_size(self):
        return self.frozen().posix_size if S_ISLNK(self.mode) else self.size

    @property
    def retention(self):
        return self.flags & RETENTION != 0

    @property
    def atime(self):
        return _nanoseconds(self.access_time)

    @atime.setter
    def atime(self, value):
        self.access_time = _time(value)

    @property
    def ctime(self):
        return _nanoseconds(self.change_time)

    @ctime.setter
    def ctime(self, value):
        self.change_time = _time(value)

    @property
    def mtime(self):
        return _nanoseconds(self.modification_time)

    @mtime.setter
    def mtime(self, value):
        self.modification_time = _time(value)

    @property
    def crtime(self):
        return _nanoseconds(self.creation_time)

    @crtime.setter
    def crtime(self, value):
        self.creation_time = _time(value)

    cpdef changed(self, now):
        self.change_time = _time(now)
        self.version += 1

    cpdef modified(self, now):
        self.changed(now)
        self.modification_time = self.change_time

    cpdef next_data_version(self):
        self.data_version += 1

    cpdef bytes encode(self, int fmt_vers):
        cdef InodeValue value = InodeValue(
            self.size, self.meta_seq, self.data_seq, self.data_version, self.online_blocks, self.offline_blocks,
            self.next_readdir_pos, self.next_xattr_id, self.version, self.nlink, self.uid, self.gid, self.mode,
            self.rdev, self.flags, self.access_time, self.change_time, self.modification_time, self.creation_time,
            self.proj,
        )
        return PyBytes_FromStringAndSize(<char*>&value, sizeof(value) - (sizeof(value.proj) if fmt_vers < 2 else 0))


cpdef InodeItem new_inode_item(uint64_t ino, now):
    cdef InodeItem inode = InodeItem.__new__(InodeItem)
    inode.ino = ino
    inode.access_time = inode.change_time = inode.modification_time = inode.creation_time = _time(now)
    return inode


cpdef InodeItem read_inode_item(items, uint64_t ino, int fmt_vers):
    value = items.lookup(inode_key(ino))
    return None if value is None else decode(items, ino, value, fmt_vers)


cdef InodeItem decode(items, uint64_t ino, bytes value, int fmt_vers):
    """Decode the value of an inode item that was read from `items`.  Raises DamagedItem."""
    cdef InodeValue found
    if fmt_vers < 2 or len(value) != sizeof(found):
        return InodeItem(decode_stored_inode(items, ino, value, fmt_vers))
    memcpy(&found, PyBytes_AS_STRING(value), sizeof(found))
    cdef InodeItem inode = InodeItem.__new__(InodeItem)
    inode.ino, inode.size, inode.meta_seq, inode.data_seq = ino, found.size, found.meta_seq, found.data_seq
    inode.data_version, inode.version, inode.proj = found.data_version, found.version, found.proj
    inode.online_blocks, inode.offline_blocks = found.online_blocks, found.offline_blocks
    inode.next_readdir_pos, inode.next_xattr_id = found.next_readdir_pos, found.next_xattr_id
    inode.nlink, inode.uid, inode.gid = found.nlink, found.uid, found.gid
    inode.mode, inode.rdev, inode.flags = found.mode, found.rdev, found.flags
    inode.access_time, inode.change_time = _normal(found.atime), _normal(found.ctime)
    inode.modification_time, inode.creation_time = _normal(found.mtime), _normal(found.crtime)
    return inode


cdef bytes inode_key(uint64_t ino):
    """Return the sort form of the key of an inode item."""
    cdef Key key = key_of(FS, ino, INODE, 0, 0)
    return sort_form(&key)


cdef inline Time _normal(Time time) noexcept:
    """Normalize a stored time, carrying any whole seconds out of its nanoseconds field."""
    cdef int64_t more = time.nanoseconds // NANOSECONDS
    return Time(min(time.seconds, INT64_MAX - more) + more, time.nanoseconds % NANOSECONDS, 0)


cdef Time _time(object nanoseconds) except *:
    cdef int overflow
    cdef int64_t small = PyLong_AsLongLongAndOverflow(nanoseconds, &overflow)
    if not overflow:
        return Time(small // NANOSECONDS, small % NANOSECONDS, 0)
    seconds, rest = divmod(nanoseconds, <object>NANOSECONDS)
    if not -INT64_MAX - 1 <= seconds <= INT64_MAX:
        raise OSError(errno.EOVERFLOW, os.strerror(errno.EOVERFLOW))
    return Time(seconds, rest, 0)


cdef object _nanoseconds(Time time):
    return time.seconds * <object>NANOSECONDS + time.nanoseconds
