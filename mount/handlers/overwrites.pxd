"""Types of `overwrites.py` for Cython."""

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem


cpdef bint repeat(WriteBatch batch, tables, InodeItem inode, offset, data) except -1
