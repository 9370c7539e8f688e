"""Types of `write.py` for Cython."""

cimport cython

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem
from scoutfs.mount.fuse.protocol cimport Request
from scoutfs.mount.handlers.overwrites cimport repeat
from scoutfs.mount.kernel_cache.writes cimport KernelWrite

cdef unsigned int O_APPEND, O_DSYNC, O_SYNC


@cython.final
cdef class Write:
    cdef object _runner, _ino, _offset, _data, _length, _done, _end, _earlier_end
    cdef Request _request
    cdef KernelWrite _kernel
    cdef bint _must_wait, _appends, _skips_holes, _may_repeat, _has_overwritten, _may_be_first_part

    cpdef start(self)
    cdef _write(self)
    cdef bint _at_once(self) except -1
    cdef _written(self, old_size, done, actual_offset, length)
    cdef _loaded(self, WriteBatch batch)
    @cython.locals(inode=InodeItem)
    cdef tuple _write_some(self, WriteBatch batch, offset, data, if_short)
    @cython.locals(inode=InodeItem)
    cdef _store(self, WriteBatch batch, offset, data)
