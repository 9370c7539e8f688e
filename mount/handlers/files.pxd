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

    cdef InodeItem _make(self, dir_ino, bytes name, mode, device, Request request)
    cdef _new_ino(self, dir_ino, is_directory, Request request, bytes name)
    @cython.locals(file=ReadWriteOpenFile)
    cdef tuple _created(self, Entry entry, InodeItem inode, flags, Request request)
    cdef InodeItem _unlinked(self, InodeItem inode)
