"""Types of `create.py` for Cython."""

from libc.stdint cimport uint32_t, uint64_t

from scoutfs.files.batch cimport WriteBatch
from scoutfs.files.inode_item cimport InodeItem, new_inode_item
from scoutfs.files.namespace.entries cimport add_entry, add_subdirectory, check_absent, set_modified

cdef uint32_t S_IFLNK, S_ISGID, _FORMAT


cpdef InodeItem create(
    WriteBatch batch, uint64_t dir_ino, bytes name, uint64_t ino, uint32_t mode, caller,
    uint32_t umask=*, device=*, bint acl=*, bytes target=*,
)
cdef InodeItem _add_inode(
    WriteBatch batch, InodeItem directory, uint64_t ino, uint32_t mode, caller, uint32_t umask, bint acl
)
