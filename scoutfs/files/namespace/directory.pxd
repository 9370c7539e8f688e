"""Types of `directory.py` for Cython."""

from scoutfs.format.hashes cimport dirent_name_hash

cpdef find_entry(items, dir_ino, bytes name, bint to_add=*)
cdef _parsed(items, key, value)
