# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Fast lookups of single items that belong to an inode (spec 04 §7.2).  `point_reads.pyi` documents the interface.

Consecutive requests mostly read the same few leaves, so each tree caches its most recently used leaves and their key
ranges.  The cache needs no invalidation, because the blocks under a given root never change.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint64_t

from scoutfs.format.block_codec cimport Column, Item
from scoutfs.format.layout cimport Key, compare, parse_key, sort_form

from scoutfs.format.btree import ItemFlag
from scoutfs.locks import ranges
from scoutfs.metadata.btree import after

cdef enum:
    GROUPS_MAX = 4096  # number of lock groups for which the list of relevant trees is cached
    LEAVES_MAX = 8  # number of leaves that are cached per tree

cdef int DELETION = ItemFlag.DELETION
cdef uint64_t LOCK_GROUP = ranges.LOCK_GROUP


cdef struct Found:
    # An item in a leaf.  `value` is only valid until the next read from the same tree.
    Key key
    uint64_t seq
    const char* value
    Py_ssize_t size
    bint is_deletion


@cython.final
cdef class PointReader:
    def __init__(self, snapshot, passed_max):
        self._snapshot, self._by_group, self._by_root, self._passed_max = snapshot, {}, {}, passed_max

    cpdef tuple first(self, bytes low, bytes high):
        cdef Key start, last
        cdef Found found, other
        cdef bint is_included = True, exists
        cdef int order
        cdef Py_ssize_t pause_at = self.passed + self._passed_max
        parse_key(low, &start)
        parse_key(high, &last)
        cdef list trees = self._by_group.get(start.first // LOCK_GROUP)
        if trees is None:
            if len(self._by_group) >= GROUPS_MAX:
                self._by_group.clear()
            btrees = [btree for _, btree in self._snapshot.trees_with(low, low)]
            trees = [self._by_root.setdefault(btree.root, Tree(btree)) for btree in btrees]
            self._by_group[start.first // LOCK_GROUP] = trees
        while self.passed < pause_at:
            exists = False
            for tree in trees:
                if (<Tree>tree).first(&start, is_included, &last, &other):
                    order = compare(&other.key, &found.key) if exists else -1
                    if order < 0 or order == 0 and other.seq > found.seq:
                        found, exists = other, True
            if not exists:
                return None
            if not found.is_deletion:
                return sort_form(&found.key), found.value[: found.size]
            start, is_included = found.key, False
            self.passed += 1
        return sort_form(&start), None


@cython.final
cdef class Tree:
    """B-tree with a cache of its recently used leaves, most recent first."""

    cdef object _btree
    cdef list _leaves

    def __init__(self, btree):
        self._btree, self._leaves = btree, []

    cdef bint first(self, const Key* low, bint is_included, const Key* high, Found* found) except -1:
        """Store the first item in a range, which may be a deletion item, in `found`; return False if there is none.

        is_included: True if the range includes `low`; it always includes `high`
        """
        cdef Key start = low[0]
        cdef LeafRange leaf
        while _precedes(&start, high, not is_included):
            leaf = self._leaf(&start, is_included)
            if leaf.first(&start, is_included, found):
                return compare(&found.key, high) <= 0
            start, is_included = leaf.last, False
        return False

    cdef LeafRange _leaf(self, const Key* key, bint is_included):
        """Return the leaf that covers `key` if `is_included`, otherwise the leaf that covers the following key."""
        cdef list leaves = self._leaves
        cdef LeafRange leaf
        cdef Py_ssize_t at
        for at in range(len(leaves)):
            leaf = <LeafRange>leaves[at]
            if leaf.covers(key, is_included):
                while at:
                    leaves[at] = leaves[at - 1]
                    at -= 1
                leaves[0] = leaf
                return leaf
        leaf = LeafRange(*self._btree.leaf(sort_form(key) if is_included else after(sort_form(key))))
        leaves.insert(0, leaf)
        del leaves[LEAVES_MAX:]
        return leaf


@cython.final
cdef class LeafRange:
    """Leaf that covers the keys from `start` to `last`."""

    cdef Key start, last
    cdef object items, keys

    def __init__(self, leaf, start, last):
        self.items, self.keys = leaf, leaf.keys
        parse_key(start, &self.start)
        parse_key(last, &self.last)

    cdef inline bint covers(self, const Key* key, bint is_included) noexcept:
        return compare(&self.start, key) <= 0 and not _precedes(&self.last, key, is_included)

    cdef bint first(self, const Key* key, bint is_included, Found* found) except -1:
        """Store the first item at or after `key` in `found`; return False if there is none."""
        if type(self.keys) is Column:
            return _first_encoded(<Column>self.keys, key, is_included, found) and compare(&found.key, &self.last) <= 0
        cdef Py_ssize_t count = len(self.keys), low = 0, high = count, middle
        while low < high:
            middle = (low + high) >> 1
            parse_key(self.keys[middle], &found.key)
            if _precedes(&found.key, key, is_included):
                low = middle + 1
            else:
                high = middle
        if low == count:
            return False
        parse_key(self.keys[low], &found.key)
        cdef bytes value = self.items.values[low]
        found.value, found.size = PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value)
        found.seq, found.is_deletion = self.items.seqs[low], <int>self.items.flags[low] & DELETION
        return compare(&found.key, &self.last) <= 0


cdef bint _first_encoded(Column keys, const Key* key, bint is_included, Found* found) noexcept:
    cdef Py_ssize_t low = 0, high = keys._count, middle
    while low < high:
        middle = (low + high) >> 1
        if _precedes(&keys._items[middle].key, key, is_included):
            low = middle + 1
        else:
            high = middle
    if low == keys._count:
        return False
    cdef const Item* item = &keys._items[low]
    found[0] = Found(item.key, item.seq, keys._memory.block + item.val_off, item.val_len, item.flags & DELETION)
    return True


cdef inline bint _precedes(const Key* key, const Key* start, bint is_included) noexcept:
    """Return True if a key lies before the range that begins at `start`."""
    return compare(key, start) < (0 if is_included else 1)
