"""Types of `unwritten.py` for Cython."""

cimport cython

from scoutfs.files.inode_item cimport InodeItem, read_inode_item

cpdef set_unwritten_blocks(InodeItem inode, count)

@cython.locals(inode=InodeItem)
cpdef InodeItem read_recounted_inode(items, ino, fmt_vers)
