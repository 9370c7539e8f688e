"""Types of `retry.py` for Cython."""

cpdef bint is_pending(result) except -1
