"""Types of `pending_reads.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem


cpdef bint is_newer(time, InodeItem seen, atime, age) except -1


@cython.final
cdef class PendingRead:
    cdef readonly object time, generation
    cdef readonly InodeItem seen


@cython.final
cdef class PendingReads:
    cdef readonly dict due_since
    cdef dict _groups
    cdef object _not_due
    cdef long _count

    @cython.locals(reads=dict, ino=object)
    cpdef add(self, PendingRead read)
