"""Types of `btree_check.py` for Cython.  The numbers are offsets, links and hashes of at most 32 bits."""

cimport cython


@cython.locals(nodes=dict, order=list, path=list)
cdef _check_tree(block, what, bint heights)

@cython.locals(stored=dict, left=long, right=long)
cdef bint _heights_match_children(dict nodes, items) except -1

@cython.locals(sizes=list, item_sizes=dict, with_values=list, val_off=long, lowest=long, level=long)
cdef _check_values(block, what)

@cython.locals(buckets=tuple, index=Py_ssize_t, bucket_count=Py_ssize_t)
cdef _check_buckets(data, block, what)
