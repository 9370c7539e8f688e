"""Types of `inode_state.py` for Cython."""


cdef class FileState:
    cdef public int opens, writers, changers, appenders
    cdef public double truncated
    cdef public object moves, page_start, page_end, reading, writing, staging, unwritten, outdated, shortened


cdef class CachedInode:
    cdef public long long lookups
    cdef public unsigned long long listed_in
    cdef public bint unlinked, kept, proved, set_ids
    cdef public FileState _file
