# cython: language_level=3, auto_pickle=False
"""FUSE requests and replies as the handlers see them.  The fields are documented in `protocol.pyi`."""

cimport cython
from libc.stdint cimport INT64_MAX, UINT64_MAX
from libc.string cimport memcpy
from posix.stat cimport S_ISREG
from posix.unistd cimport write

from scoutfs.files.inode_item cimport InodeItem

import errno
import os

from scoutfs.files.inode import unwritten_blocks
from scoutfs.format.inode import FIRST_READDIR_POS

cdef object NANOSECONDS = 1_000_000_000
cdef uint64_t NOTHING_UNWRITTEN = FIRST_READDIR_POS


cpdef uint64_t node_of(uint64_t ino) noexcept:
    cdef uint64_t displaced = <uint64_t>1 << 32  # this inode would get node ID 1, which the root needs
    if ino == displaced or ino == UINT64_MAX:
        return displaced if ino == UINT64_MAX else UINT64_MAX
    return 1 if ino == 1 else ino << 32 | ino >> 32


cpdef uint64_t ino_of(uint64_t node) noexcept:
    return node_of(node)  # it is its own inverse


@cython.final
@cython.freelist(8)
cdef class Request:
    def __init__(self, str name="", tuple arguments=(), *, uid=0, gid=0, pid=0):
        self.name, self.arguments, self.uid, self.gid, self.pid = name, arguments, uid, gid, pid

    def __str__(self):
        if self.name in ("write", "setxattr") and self.arguments:
            number, where, contents = self.arguments[:3]
            return f"{self.name}{'_pages' if self.pages else ''}({number}, {where!r}, {len(contents)} bytes)"
        values = (*self.arguments[0], self.arguments[1]) if self.name == "rename" and self.arguments else self.arguments
        if self.name == "ioctl":
            values = values[:2]  # not its buffer
        return f"{self.name}({', '.join([repr(value) for value in values if isinstance(value, (int, bytes))])})"


@cython.final
@cython.freelist(8)
cdef class Entry:
    def __init__(
        self, double timeout, uint64_t ino=0, uint32_t mode=0, uint32_t nlink=1, uint32_t uid=0, uint32_t gid=0,
        uint32_t rdev=0, int64_t size=0, int64_t blocks=0, atime=0, mtime=0, ctime=0,
    ):
        cdef fuse_attr* attr = &self.out.attr
        self.entry_timeout = self.attr_timeout = timeout
        attr.ino, attr.mode, attr.nlink, attr.uid, attr.gid, attr.rdev = ino, mode, nlink, uid, gid, rdev
        attr.size, attr.blocks = size, blocks
        attr.atime, attr.atimensec = <int64_t>(atime // NANOSECONDS), atime % NANOSECONDS
        attr.mtime, attr.mtimensec = <int64_t>(mtime // NANOSECONDS), mtime % NANOSECONDS
        attr.ctime, attr.ctimensec = <int64_t>(ctime // NANOSECONDS), ctime % NANOSECONDS

    @property
    def st_ino(self):
        return self.out.attr.ino

    @property
    def st_mode(self):
        return self.out.attr.mode

    @property
    def st_uid(self):
        return self.out.attr.uid

    @property
    def st_size(self):
        return self.out.attr.size

    @st_size.setter
    def st_size(self, int64_t size):
        self.out.attr.size = size

    def show_atime(self, atime):
        if atime is not None:
            self.out.attr.atime, self.out.attr.atimensec = <int64_t>(atime // NANOSECONDS), atime % NANOSECONDS

    @property
    def birth_time(self):
        return self.birth_seconds * NANOSECONDS + self.birth_nanoseconds

    @property
    def generation(self):
        return self.out.generation

    @generation.setter
    def generation(self, uint64_t generation):
        self.out.generation = generation

    cdef fuse_entry_out* encoded(self) noexcept:
        """Fill in the node ID, block size and timeouts, and return the finished struct fuse_entry_out."""
        cdef fuse_entry_out* out = &self.out
        out.nodeid, out.attr.blksize = node_of(out.attr.ino), out.attr.blksize or 4096
        out.entry_valid, out.attr_valid = <uint64_t>max(self.entry_timeout, 0), <uint64_t>max(self.attr_timeout, 0)
        out.entry_valid_nsec = <uint32_t>(max(self.entry_timeout - out.entry_valid, 0) * 1e9)
        out.attr_valid_nsec = <uint32_t>(max(self.attr_timeout - out.attr_valid, 0) * 1e9)
        return out


cpdef Entry attributes_of(found, double timeout):
    cdef InodeItem inode = found if isinstance(found, InodeItem) else InodeItem(found)
    cdef Entry entry = Entry.__new__(Entry)
    cdef fuse_attr* attr = &entry.out.attr
    cdef uint64_t limit = INT64_MAX, blocks = min(inode.online_blocks, limit) + min(inode.offline_blocks, limit)
    if inode.size > limit or blocks > limit // 8:
        raise OSError(errno.EOVERFLOW, os.strerror(errno.EOVERFLOW))
    if inode.next_readdir_pos != NOTHING_UNWRITTEN and S_ISREG(inode.mode):
        blocks = min(blocks + min(unwritten_blocks(inode), limit), limit // 8)
    entry.entry_timeout = entry.attr_timeout = timeout
    attr.ino, attr.mode, attr.nlink, attr.uid, attr.gid = inode.ino, inode.mode, inode.nlink, inode.uid, inode.gid
    attr.size, attr.blocks = inode.posix_size, blocks * 8
    attr.atime, attr.atimensec = inode.access_time.seconds, inode.access_time.nanoseconds
    attr.mtime, attr.mtimensec = inode.modification_time.seconds, inode.modification_time.nanoseconds
    attr.ctime, attr.ctimensec = inode.change_time.seconds, inode.change_time.nanoseconds
    entry.birth_seconds, entry.birth_nanoseconds = inode.creation_time.seconds, inode.creation_time.nanoseconds
    entry.has_birth_time = entry.birth_seconds != 0 or entry.birth_nanoseconds != 0
    # Libraries size their buffers by st_blksize, and each write costs a request.  But a larger read than the program
    # has asked for could wait for offline data.  The value is modest, because cp(1) and fallocate(1) find no smaller
    # holes, and GDBM makes it the size of its buckets.
    if inode.is_regular and not inode.offline_blocks:
        attr.blksize = 16 * 1024
    if inode.rdev:
        attr.rdev = inode.frozen().device_number
    return entry


@cython.final
@cython.freelist(8)
cdef class OpenReply:
    def __init__(self, bint direct_io=False, bint keep_cache=False, bint noflush=False):
        self.out.open_flags = direct_io * FOPEN_DIRECT_IO | keep_cache * FOPEN_KEEP_CACHE | noflush * FOPEN_NOFLUSH


@cython.final
cdef class DirectoryReply:
    cdef bytearray _data
    cdef Py_ssize_t _used

    def __cinit__(self, Py_ssize_t size):
        self._data = bytearray(size)

    def add(self, bytes name not None, Entry entry not None, int64_t next_pos):
        cdef char* at = self._room((FUSE_NAME_OFFSET + len(name) + 7) & ~7)
        cdef fuse_dirent* dirent = <fuse_dirent*>at
        if at == NULL:
            return False
        memcpy(at - sizeof(fuse_entry_out), entry.encoded(), sizeof(fuse_entry_out))
        dirent.ino, dirent.off = entry.out.attr.ino, next_pos
        dirent.namelen, dirent.type = len(name), entry.out.attr.mode >> 12
        memcpy(at + <size_t>FUSE_NAME_OFFSET, <char*>name, len(name))
        return True

    def add_names(self, list encoded not None, Py_ssize_t start, Py_ssize_t end):
        cdef bytes dirent
        cdef char* at
        while start < end:
            dirent = encoded[start]
            at = self._room(len(dirent))
            if at == NULL:
                break
            # The node ID in the preceding fuse_entry_out stays 0, which means that the entry has no attributes.
            memcpy(at, <char*>dirent, len(dirent))
            start += 1
        return start

    def contents(self):
        return memoryview(self._data)[: self._used]

    cdef char* _room(self, Py_ssize_t size) noexcept:
        """Reserve a struct fuse_entry_out plus `size` bytes.  Return a pointer to those bytes, or NULL if full."""
        cdef Py_ssize_t end = self._used + <Py_ssize_t>sizeof(fuse_entry_out) + size
        if end > len(self._data):
            return NULL
        self._used = end
        return <char*>self._data + end - size


def send_each(int fd, bytes messages not None):
    cdef const char* at = messages
    cdef size_t left = len(messages)
    cdef uint32_t size
    with nogil:
        while left >= sizeof(size):
            memcpy(&size, at, sizeof(size))
            if size < sizeof(size) or size > left:
                break
            write(fd, at, size)
            at += size
            left -= size
