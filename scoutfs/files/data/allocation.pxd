"""Types of `allocation.py` for Cython."""

cimport cython

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.data.extent_changes cimport extent_at, fill_hole
from scoutfs.files.inode_item cimport InodeItem

cpdef tuple allocate(WriteBatch batch, InodeItem inode, block, count, found, options)

@cython.locals(online=object)
cpdef tuple request(WriteBatch batch, InodeItem inode, block, found, options)
