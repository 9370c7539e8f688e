"""Types of `lookup.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem
from scoutfs.files.namespace.directory cimport find_entry
from scoutfs.mount.fuse.protocol cimport Entry, attributes_of
from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache


cdef class FileLookup:
    cdef readonly KernelInodeCache _cache
    cdef readonly object _client, _report, _acl, _staging, root, _lister, directory_guards

    @cython.locals(ino=object, timeout=double)
    cdef Entry _entry(self, InodeItem inode, dir_ino, double name_timeout)
    cdef Entry _attributes(self, InodeItem inode)


cpdef read_lock(unsigned long long ino)
