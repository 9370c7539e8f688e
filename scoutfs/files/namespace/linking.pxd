"""Types of `linking.py` for Cython."""

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem
from scoutfs.files.namespace.entries cimport check_sticky, present, remove_entry, set_changed, set_modified

cpdef InodeItem unlink(WriteBatch batch, dir_ino, bytes name, checked_uid=*)
cpdef InodeItem rmdir(WriteBatch batch, dir_ino, bytes name, checked_uid=*)
cpdef drop_link(WriteBatch batch, InodeItem directory, entry, InodeItem inode)
