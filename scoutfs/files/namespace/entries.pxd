"""Types of `entries.py` for Cython."""

cimport cython
from libc.stdint cimport uint64_t

from scoutfs.files.batch cimport WriteBatch, item_key
from scoutfs.files.inode_item cimport InodeItem
from scoutfs.files.namespace.directory cimport find_entry
from scoutfs.format.dirent cimport build_entry, is_possible_name, type_of_mode
from scoutfs.format.hashes cimport dirent_name_hash

cdef int _DIRENT, _READDIR, _BACKREF

cpdef check_name(bytes name)
cpdef check_directory(InodeItem directory)
cpdef check_empty(WriteBatch batch, InodeItem directory)
cpdef check_absent(WriteBatch batch, InodeItem directory, bytes name)
cpdef present(WriteBatch batch, InodeItem directory, bytes name)
cpdef check_sticky(InodeItem directory, InodeItem inode, checked_uid)

@cython.locals(hash=uint64_t)
cpdef add_entry(WriteBatch batch, InodeItem directory, bytes name, InodeItem inode)

@cython.locals(length=uint64_t)
cpdef remove_entry(WriteBatch batch, InodeItem directory, entry)
cpdef add_subdirectory(InodeItem directory)
cpdef remove_subdirectory(InodeItem directory)
cpdef set_changed(WriteBatch batch, InodeItem inode)
cpdef set_modified(WriteBatch batch, InodeItem directory)
cdef tuple _keys(uint64_t dir_ino, uint64_t ino, uint64_t hash, uint64_t pos)
