"""Types of `recent_uses.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem


@cython.final
cdef class _Use:
    cdef readonly double began, ended, stored
    cdef long opens
    cdef readonly object atime, in_pass
    cdef _Use earlier


@cython.final
cdef class RecentUses:
    cdef readonly object scans
    cdef object _once, _repeated
    cdef dict _handles, _open_since

    @cython.locals(use=_Use, ino=object)
    cpdef opened(self, InodeItem inode, double now, bint is_new=*, uid=*)
    @cython.locals(use=_Use)
    cpdef closed(self, ino, double now)
    @cython.locals(last=_Use, use=_Use, previous=double)
    cdef _Use _begin(self, ino, double now, double stored, in_pass)


cdef _Use _valid(_Use use)
@cython.locals(earlier=_Use, previous=double)
cdef double _previous(_Use use) except -1
