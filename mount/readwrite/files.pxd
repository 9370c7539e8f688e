"""Types of `files.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.fuse.protocol cimport Entry, OpenReply, Request
from scoutfs.mount.readwrite.lookup cimport FileLookup
from scoutfs.mount.readwrite.open_file cimport ReadWriteOpenFile


@cython.final
cdef class ReadWriteFiles(FileLookup):
    cdef readonly object runner
    cdef bint _needs_flush

    cdef tuple _opened(self, ino, flags, Request request, bint is_offline)
    cdef Entry _created(self, dir_ino, bytes name, InodeItem inode)
    cdef _unlinked(self, InodeItem inode)
