"""Types of `lookup.py` for Cython."""

from scoutfs.mount.kernel_cache.inodes cimport KernelInodeCache
from scoutfs.mount.kernel_cache.replies cimport Replies


cdef class FileLookup:
    cdef readonly KernelInodeCache _cache
    cdef readonly Replies _replies
    cdef readonly object _client, _report, _acl, _staging, root, _lister, directory_guards, getattr, lookup_probed
