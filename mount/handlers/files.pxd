"""Types of `files.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.fuse.protocol cimport Entry, OpenReply, Request
from scoutfs.mount.handlers.lookup cimport FileLookup
from scoutfs.mount.handlers.open_file cimport ReadWriteOpenFile


@cython.final
cdef class ReadWriteFiles(FileLookup):
    cdef readonly object runner
    cdef bint _needs_flush

    cdef tuple _opened(self, InodeItem inode, flags, Request request, bint is_new)
    cdef Entry _created(self, dir_ino, bytes name, InodeItem inode, pid)
    cdef _unlinked(self, InodeItem inode)
