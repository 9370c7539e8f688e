"""Types of `write.py` for Cython."""

cimport cython

from scoutfs.files.batch cimport WriteBatch
from scoutfs.mount.fuse.protocol cimport Request
from scoutfs.mount.kernel_cache.writes cimport KernelWrite

cdef unsigned int O_APPEND, O_DSYNC, O_SYNC


@cython.final
cdef class Write:
    cdef object _runner, _ino, _offset, _data, _length, _done
    cdef Request _request
    cdef KernelWrite _kernel
    cdef bint _must_wait, _appends, _skips_holes

    cpdef start(self)
    cdef _write(self)
    cdef bint _at_once(self) except -1
    cdef _written(self, old_size, done, actual_offset, length)
    cdef _loaded(self, WriteBatch batch)
    cdef tuple _write_some(self, WriteBatch batch, offset, data, if_short)
    cdef _store(self, WriteBatch batch, offset, data)
