# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Reads of the trees for the fast path: the second implementation of `Snapshot` (spec 04 §7.2).

Consecutive requests mostly read the same few leaves, so each tree remembers its last ones with their key ranges.  The
blocks below a root never change.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport UINT64_MAX

from scoutfs.format.block_codec cimport Column, Item
from scoutfs.format.layout cimport LOCK_BITS, compare, key_of, last_key_of, parse_key, sort_form

from bisect import bisect_left, bisect_right

from scoutfs.format.btree import MAX_HEIGHT, ItemFlag
from scoutfs.metadata.blocks import NotCached
from scoutfs.mount.fastpath.quick_reads import QuickReads

cdef enum:
    GROUPS_MAX = 4096  # number of lock groups whose trees are remembered
    LEAVES_MAX = 8  # number of leaves that a tree remembers

cdef int DELETION = ItemFlag.DELETION


@cython.final
cdef class Trees:
    """Trees under the roots that are installed in an `ItemCache`."""

    def __init__(self, cache):
        self._cache, self._reads, self._by_group, self._by_root = cache, QuickReads(cache.blocks), {}, {}

    cdef int begin(self) except -1:
        """Begin a request."""
        self._reads.waited = 0.0
        return 0

    cdef bint first(self, const Key* low, bint is_included, const Key* high, Found* found) except -1:
        """Read the newest version of the first item in a range, perhaps a deletion; return False if there is none.

        Raises NotCached, also for invalid blocks, which the general code reports, and the errors of `Snapshot`.

        low, high: ends of the range, keys of the same inode
        is_included: `low` belongs to the range, as `high` always does
        """
        cdef Found other
        cdef bint has_other, exists = False
        cdef int order
        for tree in self._trees(low):
            try:
                has_other = (<Tree>tree).first(low, is_included, high, &other)
            except NotCached:
                # otherwise the general code may not need the block, and the next request would miss it again
                self._cache._forget_missing()
                raise
            if has_other:
                order = compare(&other.key, &found.key) if exists else -1
                if order < 0 or order == 0 and other.seq > found.seq:
                    found[0], exists = other, True
        return exists

    cdef list _trees(self, const Key* key):
        """Return the trees that may have items of an inode, in order of priority."""
        snapshot = self._cache._snapshot
        if snapshot is None:
            raise NotCached
        if snapshot is not self._snapshot or len(self._by_group) > GROUPS_MAX:
            self._snapshot, self._by_group, self._by_root = snapshot, {}, {}
        group = key.first >> LOCK_BITS
        cdef list trees = self._by_group.get(group)
        if trees is None:
            with snapshot.blocks.only_cached():
                roots = [btree.root for _, btree in snapshot._trees_with(sort_form(key), sort_form(key))]
            trees = [self._by_root.setdefault(root, Tree(self._reads, root)) for root in roots if root.ref.blkno]
            self._by_group[group] = trees
        return trees


@cython.final
cdef class Tree:
    """Tree with its recently used leaves, the latest first."""

    cdef object _reads, _root
    cdef list _leaves

    def __init__(self, reads, root):
        self._reads, self._root, self._leaves = reads, root, []

    cdef bint first(self, const Key* low, bint is_included, const Key* high, Found* found) except -1:
        """Read the first item in a range, see `Trees.first`."""
        cdef Key start = low[0]
        cdef LeafRange leaf
        while True:
            leaf = self._leaf(&start, is_included)
            if leaf.first(&start, is_included, found):
                return compare(&found.key, high) <= 0
            if compare(&leaf.last, high) >= 0:
                return False
            start, is_included = leaf.last, False

    cdef LeafRange _leaf(self, const Key* key, bint is_included):
        """Return the leaf that covers a key, or the keys just behind it."""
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
        leaf = self._walk(sort_form(key), bisect_left if is_included else bisect_right)
        leaves.insert(0, leaf)
        del leaves[LEAVES_MAX:]
        return leaf

    cdef LeafRange _walk(self, bytes key, bisect):
        """Return the leaf at the end of the path that `bisect` chooses for a key."""
        cdef LeafRange leaf = LeafRange.__new__(LeafRange)
        cdef Py_ssize_t at
        cdef Key bound
        leaf.before, leaf.last = key_of(0, 0, 0, 0, 0), last_key_of(255, UINT64_MAX, 255, UINT64_MAX)
        ref, height = self._root
        if not 0 < height <= MAX_HEIGHT:
            raise NotCached
        for level in range(height - 1, 0, -1):
            parent = self._reads.btree_block(ref, level)
            at = bisect(parent.keys, key)
            if at == len(parent.keys):
                raise NotCached
            parse_key(parent.keys[at], &bound)
            if compare(&bound, &leaf.last) < 0:
                leaf.last = bound
            if at:
                parse_key(parent.keys[at - 1], &bound)
                if compare(&bound, &leaf.before) > 0:
                    leaf.before = bound
            ref = parent.refs[at]
        leaf.items = self._reads.btree_block(ref, 0)
        leaf.keys = leaf.items.keys
        return leaf


@cython.final
cdef class LeafRange:
    """Leaf that covers the keys behind `before` up to `last`."""

    cdef Key before, last
    cdef object items, keys

    cdef inline bint covers(self, const Key* key, bint is_included) noexcept:
        return _precedes(&self.before, key, is_included) and not _precedes(&self.last, key, is_included)

    cdef bint first(self, const Key* key, bint is_included, Found* found) except -1:
        """Read the first item from a key on; return False if there is none."""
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
