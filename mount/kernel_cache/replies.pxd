"""Types of `replies.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.fuse.protocol cimport Entry, Request, attributes_of
from scoutfs.mount.kernel_cache.inode_state cimport CachedInode
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache


@cython.final
cdef class Replies:
    cdef KernelInodeCache _cache
    cdef readonly object root
    cdef object _client, _own_call

    @cython.locals(found=CachedInode, entry=Entry)
    cdef Entry _attributes(self, InodeItem inode)
    cpdef before_lookup(self, dir_ino, pid)
    @cython.locals(cache=KernelInodeCache, entry=Entry)
    cpdef lookup(self, dir_ino, bytes name, InodeItem inode, Request request)
    @cython.locals(ino=object, found=CachedInode, entry=Entry)
    cdef Entry _entry(self, InodeItem inode, dir_ino, double name_timeout, bint is_counted)
    @cython.locals(cache=KernelInodeCache, entry=Entry)
    cdef bint _add(self, reply, dir_ino, pid, bytes encoded, InodeItem inode) except -1
    @cython.locals(cache=KernelInodeCache, ino=object, entry=Entry)
    cpdef Entry made(self, dir_ino, bytes name, InodeItem inode, pid)
    cdef _lost_link(self, InodeItem inode)
    cdef Entry _set(self, InodeItem inode, CachedInode found, pid, bint is_current)
