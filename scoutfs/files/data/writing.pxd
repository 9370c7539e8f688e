"""Types of `writing.py` for Cython."""

from scoutfs.files.attributes cimport written_by
from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.data.allocation cimport allocate
from scoutfs.files.data.extent_changes cimport extent_at
from scoutfs.files.inode_item cimport InodeItem

cpdef check_changeable(InodeItem inode)
cpdef need_online(WriteBatch batch, InodeItem inode, end=*)
cpdef set_contents_changed(WriteBatch batch, InodeItem inode, size)
cpdef write_blocks(WriteBatch batch, InodeItem inode, offset, data, options, overwrites=*)
cpdef read_block(WriteBatch batch, InodeItem inode, extent, block)
cdef _write_run(WriteBatch batch, InodeItem inode, written, block, blkno, count, offset, data)
cdef _old_contents(WriteBatch batch, InodeItem inode, written, block)
