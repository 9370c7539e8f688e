"""Types of `hashes.py` for Cython."""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t

cdef uint32_t _BASIS_32, _PRIME_32, _MASK_32
cdef Py_ssize_t _FINGERPRINT_BITS


@cython.locals(value=uint32_t, byte=uint8_t)
cpdef uint32_t hash32(bytes data) except? 0

@cython.locals(fingerprint=uint64_t, size=Py_ssize_t, step=Py_ssize_t, number=Py_ssize_t, at=Py_ssize_t)
cpdef dirent_name_hash(bytes name)
