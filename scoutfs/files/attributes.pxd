"""Types of `attributes.py` for Cython."""

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem
from scoutfs.files.namespace.entries cimport set_changed

cpdef InodeItem set_attributes(WriteBatch batch, ino, new, caller, checked_uid=*)
cpdef written_by(WriteBatch batch, InodeItem inode, caller)
cdef _check_owner(InodeItem inode, new, caller)
