"""Types of `kernel_size.py` for Cython."""

cimport cython

cdef long long _NEVER


@cython.final
cdef class KernelSize:
    cdef readonly long long size, setter
    cdef readonly bint is_unreachable, has_access, has_shrunk, is_lock_busy, is_appending
    cdef long long _low, _high, _promised, _hidden_from, _write_end, _set_size, _set_cut, _growing
    cdef long long _writer, _failed_writer, _failed_low, _drops, _drops_awaited, _growth_kept, _owed, _shrunk_from
    cdef int _doomed, _hiding, _cached_writers, _writes
    cdef bint _has_lock, _is_inode_locked, _is_changing, _may_drop_pages
    cdef tuple _probes
    cdef object _locker, _access

    cpdef long long shown(self)
    cpdef bint is_exact(self)
    cpdef bint is_expected(self)
    cpdef long long grace_period(self, long long size)
    cdef long long _ceiling(self)
    cpdef seen(self, long long size)
    cpdef handles_counted(self, int writers, int cached_writers)
    cpdef attributes_answered(self, long long size)
    cpdef thread_seen(self, long long thread)
    cpdef set_ended(self)
    cpdef write_arrived(self, long long thread, bint is_direct, bint appends)
    cpdef written(self, long long size, long long end, bint may_be_async)
    cpdef write_answered(self, bint has_hidden, bint has_failed)
    cdef _write_ended(self)
    cdef _may_fall_to(self, long long size)
    cdef _may_rise_to(self, long long size)
