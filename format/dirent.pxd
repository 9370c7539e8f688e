"""Types of `dirent.py` for Cython."""

cdef unsigned char _SLASH

cpdef bytes build_entry(ino, hash, pos, object type, bytes name)
cpdef type_of_mode(mode)
cpdef bint is_possible_name(bytes name) except -1
