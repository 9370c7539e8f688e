"""Types of `recent_blocks.py` for Cython."""

cimport cython


@cython.final
cdef class RecentBlocks:
    cdef dict _copies

    cpdef drop(self, blkno, count)
