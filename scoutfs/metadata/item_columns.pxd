"""Cython type declarations for `item_columns.py`."""

import cython


@cython.locals(
    old_keys=list, old_seqs=list, old_flags=list, old_values=list, new_keys=list, new_seqs=list, new_flags=list,
    new_values=list, keys=list, seqs=list, flags=list, values=list, key=bytes, value=bytes, before=bytes, index=Py_ssize_t,
    at=Py_ssize_t, end=Py_ssize_t, copied=Py_ssize_t, count=Py_ssize_t, short=Py_ssize_t, item_size=Py_ssize_t, flag=int,
    old_flag=int, deletion=int, deltas=int,
)
cpdef tuple merge_columns(tuple old, tuple new, Py_ssize_t total, bint applies, object add)

@cython.locals(keys=list, seqs=list, flags=list, values=list, newest=dict, known=tuple, key=bytes, index=Py_ssize_t)
cpdef tuple newest_items(list parts, object add)

@cython.locals(value=bytes, index=Py_ssize_t, item_size=Py_ssize_t, size=Py_ssize_t)
cpdef Py_ssize_t fitting(list values, Py_ssize_t room)

@cython.locals(found=list, value=bytes, index=Py_ssize_t, item_size=Py_ssize_t, size=Py_ssize_t, before=Py_ssize_t)
cpdef list shares(list values, long long total, long long count)

@cython.locals(value=bytes, most=Py_ssize_t)
cpdef Py_ssize_t longest(list values)

@cython.locals(index=Py_ssize_t, count=Py_ssize_t)
cpdef bint is_ascending(list keys)
