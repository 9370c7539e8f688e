"""Types of `inode_state.py` for Cython."""

from scoutfs.files.inode_item cimport InodeItem

cdef unsigned int _SET_IDS


cdef class FileState:
    cdef public int opens, writers, changers, writes, writer, failed_writer, provisional, unread, resizer
    cdef public unsigned long long resizes, additions, bypasses
    cdef public bint is_unreachable, is_linkable, extends
    cdef public object moves, page_start, page_end, write_start, write_end, own_doubts, settled_size, size_of_pages
    cdef public object reading, writing, staging, unwritten, page_reads, readers, split_append, lookers, held_end

    cpdef write_ended(self)


cdef class CachedInode:
    cdef public long long lookups, size
    cdef public unsigned long long listed_in
    cdef public unsigned int doubts, setter
    cdef public bint unlinked, kept, proved, set_ids
    cdef public FileState _file

    cpdef replied(self, InodeItem inode)
    cpdef FileState contents(self)
    cpdef long long replied_size(self, long long size) except? -1
    cpdef expect_size(self, long long size)
