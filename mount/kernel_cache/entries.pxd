"""Types of `entries.py` for Cython."""

cimport cython

from scoutfs.mount.kernel_cache.directories cimport DirectoryCache


@cython.final
cdef class EntryReader:
    cdef object _client
    cdef DirectoryCache _directories
    cdef dict _ends

    cdef _cached_part(self, items, dir_ino, cached, first, end, count)
    cdef _begin(self, dir_ino, end)


cdef tuple _entries(items, dir_ino, start, count)
