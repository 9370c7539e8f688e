"""Declarations of `inode_item.pyx` for other compiled modules."""

cimport cython
from libc.stdint cimport uint32_t, uint64_t

from scoutfs.format.layout cimport Time


@cython.final
cdef class InodeItem:
    cdef readonly uint64_t ino
    cdef public uint64_t size, meta_seq, data_seq, data_version, online_blocks, offline_blocks
    cdef public uint64_t next_readdir_pos, next_xattr_id, version, proj
    cdef public uint32_t nlink, uid, gid, mode, rdev, flags
    cdef Time access_time, change_time, modification_time, creation_time

    cpdef changed(self, now)
    cpdef modified(self, now)
    cpdef next_data_version(self)
    cpdef bytes encode(self, int fmt_vers)


cpdef InodeItem new_inode_item(uint64_t ino, now)
cpdef InodeItem read_inode_item(items, uint64_t ino, int fmt_vers)
cdef InodeItem decode(items, uint64_t ino, bytes value, int fmt_vers)
cdef bytes inode_key(uint64_t ino)
