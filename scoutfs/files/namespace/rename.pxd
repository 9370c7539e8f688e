"""Types of `rename.py` for Cython."""

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem
from scoutfs.files.namespace.directory cimport find_entry
from scoutfs.files.namespace.entries cimport (
    add_entry, check_directory, check_name, check_sticky, present, remove_entry, set_changed, set_modified,
)

cpdef InodeItem rename(WriteBatch batch, names, flags=*, kinship=*, checked_uid=*, whiteout=*)
