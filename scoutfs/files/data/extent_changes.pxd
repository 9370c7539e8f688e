"""Types of `extent_changes.py` for Cython."""

cimport cython

from scoutfs.files.batch cimport WriteBatch, item_key
from scoutfs.files.inode_item cimport InodeItem

cpdef extent_at(WriteBatch batch, ino, block)
cpdef fill_hole(WriteBatch batch, InodeItem inode, extent, following)

@cython.locals(online=object, offline=object, sign=object)
cdef _apply(WriteBatch batch, InodeItem inode, changes, bint is_free)
