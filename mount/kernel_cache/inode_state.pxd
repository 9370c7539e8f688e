"""Types of `inode_state.py` for Cython."""


cdef class FileState:
    cdef public int opens, writers, changers, writes, failed_writer
    cdef public object moves, page_start, page_end, write_end, own_doubts, probed_size, size_of_pages, lookers
    cdef public object reading, writing, staging, unwritten


cdef class CachedInode:
    cdef public long long lookups, size
    cdef public unsigned long long listed_in
    cdef public unsigned int doubts
    cdef public bint unlinked, kept, proved, set_ids
    cdef public FileState _file

    cpdef long long replied_size(self, long long size) except? -1
    cpdef expect_size(self, long long size)
