# cython: language_level=3, auto_pickle=False
"""Write batch of one operation (spec 06 §2.2).  `batch.pyi` documents the interface."""

cimport cython
from cpython.object cimport PyObject_Call

from scoutfs.files.inode_item cimport decode, inode_key
from scoutfs.format.layout cimport Key, key_of, parse_key, sort_form

import struct
from bisect import bisect_left, bisect_right, insort
from functools import partial

from scoutfs.files import store
from scoutfs.files.errors import NoSpace, NotFound
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.store import ChangeKind, CommitNeeded, ItemConflict, LocksNeeded
from scoutfs.format import keys
from scoutfs.format.keys import InodeIndexType, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.locks import ranges
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY
from scoutfs.metadata.snapshot import Batch

cdef object CREATE = ChangeKind.CREATE, UPDATE = ChangeKind.UPDATE, DELETE = ChangeKind.DELETE
cdef object CREATE_FORCE = ChangeKind.CREATE_FORCE, DELETE_FORCE = ChangeKind.DELETE_FORCE, READ = LockMode.READ
cdef object inode_request = store.inode_request, index_request = store.index_request, TOTL = struct.Struct("<QQ")
cdef int FS = Zone.FS, INODE_INDEX = Zone.INODE_INDEX, ORPHANS = Zone.ORPHAN, ORPHAN_TYPE = keys.ORPHAN_TYPE
cdef int META_SEQ = InodeIndexType.META_SEQ, DATA_SEQ = InodeIndexType.DATA_SEQ
cdef uint64_t LOCK_GROUP = ranges.LOCK_GROUP, NO_SEQ = NUMBER_MAX


cpdef bytes item_key(uint64_t ino, int type, uint64_t second, uint64_t third):
    cdef Key key = key_of(FS, ino, type, second, third)
    return sort_form(&key)


@cython.final
@cython.freelist(16)
@cython.no_gc
cdef class ItemChange:
    def __init__(self, kind, bytes key not None, bytes value not None, bytes lock not None, bytes primary):
        self.kind, self.key, self.value, self.lock, self.primary = kind, key, value, lock, primary

    def __repr__(self):
        return f"{self.kind.value}: item {keys.Key.from_sort_bytes(self.key)}"


@cython.final
@cython.freelist(8)
@cython.no_gc
cdef class _Opened:
    """Inode opened in a batch, with its stored value and its index seqs (None and NO_SEQ for a new inode)."""

    cdef InodeItem inode
    cdef bytes stored
    cdef uint64_t meta_seq, data_seq
    cdef bint is_set, is_deleted


def run_operation(context, now, operation, /, *a, **k):
    return WriteBatch(context, now).run(operation, a, k)


@cython.final
@cython.freelist(2)
cdef class WriteBatch:
    def __cinit__(self, context, now):
        self.store, self._locks, self.transaction = context[0], context[1], context[2]
        self.space, self.quotas, self.fmt_vers = context[3], context[4], context[5]
        self.context, self._progress = context, context[6]
        self.now, self.seq = now, self.transaction.seq
        self._asked, self._changes, self._inodes = {}, {}, {}
        self._allocated = self._writes = self._afterwards = ()

    @property
    def blocks(self):
        return self.store.blocks

    @property
    def progress(self):
        if self._progress is None:
            self._progress = {}
        return self._progress

    cpdef run(self, operation, tuple a, dict k):
        try:
            result = PyObject_Call(operation, (self,) + a, k)
            self.apply()
        except BaseException:
            self.discard()
            raise
        return result

    cpdef apply(self):
        cdef Py_ssize_t created = self._finish_inodes()
        self._check_locks()
        # The store writes the data only after it has checked the items.  If that check fails, no data may reach the
        # file's existing blocks, because another node may own them by the time the operation is retried.
        if self._changes:
            self.store.apply(list(self._changes.values()), self._write_data if self._writes else None)
        else:
            self._write_data()
        for step in self._afterwards:
            step()
        if created:
            self.transaction.inodes += created

    cpdef discard(self):
        for blkno, count in reversed(self._allocated):
            self.space.give_back(blkno, count)
        self._allocated = ()

    def restart(self):
        self.discard()
        self._changes, self._inodes, self._keys = {}, {}, None
        self._writes = self._afterwards = ()

    # Locks

    cpdef need(self, request):
        self._ask(request)
        self._check_locks()

    cpdef need_space(self):
        if self.transaction.low:
            raise NoSpace("the volume has no metadata blocks left")

    cdef bytes _ask(self, request):
        """Record that a lock is needed; return its name.  `_check_locks` reports all missing ones together."""
        cdef bytes name = request.start
        known = self._asked.get(name)
        if known is None or known is not request and known.mode is READ:
            self._asked[name] = request
            if not self._locks.holds(request):
                self._lacks_locks = True
        return name

    cdef bytes _inode_lock(self, uint64_t ino):
        """Ask for the lock of an inode."""
        cdef uint64_t group = ino // LOCK_GROUP
        # Cache two locks, because most operations alternate between two inodes.
        if self._last_lock is None or self._last_group != group:
            self._last_group, self._other_group = self._other_group, self._last_group
            self._last_lock, self._other_lock = self._other_lock, self._last_lock
        if self._last_lock is None or self._last_group != group:
            self._last_lock, self._last_group = self._ask(inode_request(group)), group
        return self._last_lock

    cdef _check_locks(self):
        if self._lacks_locks:
            raise LocksNeeded(list(self._asked.values()))

    # Inodes

    cpdef will_open(self, uint64_t ino):
        self._inode_lock(ino)

    cpdef InodeItem open(self, uint64_t ino):
        cdef _Opened opened = self._inodes.get(ino)
        if opened is None:
            self._inode_lock(ino)
            self._check_locks()
            value = self.store.lookup(inode_key(ino))
            if value is not None:
                inode = decode(self, ino, value, self.fmt_vers)
                opened = self._inodes[ino] = _Opened.__new__(_Opened)
                opened.inode, opened.stored = inode, value
                opened.meta_seq, opened.data_seq = inode.meta_seq, inode.data_seq
        if opened is None or opened.is_deleted:
            raise NotFound(f"there is no inode {ino}")
        return opened.inode

    cpdef set(self, InodeItem inode):
        cdef _Opened opened = self._inodes[inode.ino]
        assert opened.inode is inode
        opened.is_set, inode.meta_seq = True, self.seq

    cpdef add_inode(self, InodeItem inode):
        cdef _Opened opened = _Opened.__new__(_Opened)
        opened.inode, opened.is_set, opened.meta_seq, opened.data_seq = inode, True, NO_SEQ, NO_SEQ
        inode.meta_seq = inode.data_seq = self.seq
        self._inodes[inode.ino] = opened

    cpdef delete_inode(self, InodeItem inode):
        (<_Opened>self._inodes[inode.ino]).is_deleted = True

    @property
    def deleted_inodes(self):
        return sum([(<_Opened>opened).is_deleted for opened in self._inodes.values()])

    cpdef set_orphan(self, uint64_t ino, bint orphan):
        cdef Key key = key_of(ORPHANS, 0, ORPHAN_TYPE, ino, 0)
        kind = CREATE_FORCE if orphan else DELETE_FORCE
        self._put(kind, sort_form(&key), b"", self._ask(store.ORPHAN_LOCK), self._inode_lock(ino))

    cdef Py_ssize_t _finish_inodes(self) except? -1:
        """Turn dirty and deleted inodes into item and index changes.  Return the net number of inodes created."""
        cdef _Opened opened
        cdef Py_ssize_t created = 0
        cdef uint64_t meta_seq, data_seq
        for opened in self._inodes.values():
            inode = opened.inode
            if opened.is_deleted:
                created, meta_seq, data_seq = created - 1, NO_SEQ, NO_SEQ
                self.delete(inode_key(inode.ino))
            elif opened.is_set:
                value, meta_seq, data_seq = inode.encode(self.fmt_vers), inode.meta_seq, inode.data_seq
                if opened.stored is None:
                    created += 1
                    self.create(inode_key(inode.ino), value)
                elif value != opened.stored:
                    self.update(inode_key(inode.ino), value)
            else:
                continue
            self._index(META_SEQ, inode.ino, opened.meta_seq, meta_seq)
            if opened.data_seq != data_seq and inode.is_regular:
                self._index(DATA_SEQ, inode.ino, opened.data_seq, data_seq)
        return created

    cdef _index(self, int type, uint64_t ino, uint64_t old, uint64_t new):
        """Move an inode in an index from one seq to another; NO_SEQ stands for no index item."""
        if old != new:
            self._put_index(CREATE_FORCE, type, ino, new)
            self._put_index(DELETE_FORCE, type, ino, old)

    cdef _put_index(self, kind, int type, uint64_t ino, uint64_t seq):
        cdef Key key = key_of(INODE_INDEX, 0, type, seq, ino)
        if seq != NO_SEQ:
            lock = self._ask(index_request(type, seq // LOCK_GROUP))
            self._put(kind, sort_form(&key), b"", lock, self._inode_lock(ino))

    # Items

    cpdef create(self, bytes key, bytes value):
        cdef ItemChange known = self._changes.get(key)
        if known is not None and known.kind is not DELETE:
            raise ItemConflict(f"item {keys.Key.from_sort_bytes(key)} is created twice")
        self._put(CREATE if known is None else UPDATE, key, value, None, None)

    cpdef update(self, bytes key, bytes value):
        cdef ItemChange known = self._changes.get(key)
        if known is not None and known.kind is DELETE:
            raise ItemConflict(f"item {keys.Key.from_sort_bytes(key)} is updated, but was deleted")
        self._put(UPDATE if known is None else known.kind, key, value, None, None)

    cpdef delete(self, bytes key):
        cdef ItemChange known = self._changes.get(key)
        if known is None or known.kind is not CREATE:
            self._put(DELETE, key, b"", None, None)
            return
        del self._changes[key]
        if self._keys is not None:
            del self._keys[bisect_left(self._keys, key)]

    def create_under(self, lock, key, value):
        self._put(CREATE, key, value, self._ask(lock), None)

    def delete_under(self, lock, key):
        self._put(DELETE, key, b"", self._ask(lock), None)

    def set_indx(self, ino, key, *, there):
        kind = CREATE_FORCE if there else DELETE_FORCE
        self._put(kind, key, b"", self._ask(store.XATTR_INDEX_LOCK), self._inode_lock(ino))

    def add_total(self, name, total, count):
        cdef Key fields = key_of(Zone.XATTR_TOTL, name[0], 0, name[1], name[2])
        key = sort_form(&fields)
        if key in self._changes:
            known_total, known_count = TOTL.unpack(self._changes[key].value)
            total, count = total + known_total, count + known_count
        value = TOTL.pack(total & NUMBER_MAX, count & NUMBER_MAX)
        self._put(ChangeKind.DELTA, key, value, self._ask(store.TOTALS_LOCK), None)

    def when_applied(self, step):
        self._afterwards += (step,)

    def add_search_entry(self, entry):
        self._afterwards += (partial(self.transaction.add_search_entry, entry),)

    cdef _put(self, kind, bytes key, bytes value, bytes lock, bytes primary):
        """Record a change to an item.  If `lock` is None, the item is covered by the lock of its inode."""
        cdef ItemChange change = ItemChange.__new__(ItemChange)
        cdef Key fields
        if lock is None:
            parse_key(key, &fields)
            lock = self._inode_lock(fields.first)
        if self._keys is not None and key not in self._changes:
            insort(self._keys, key)
        change.kind, change.key, change.value, change.lock, change.primary = kind, key, value, lock, primary
        self._changes[key] = change

    # Data

    def allocate(self, count):
        found = self.space.allocate(count)
        self._allocated += (found,)
        return found

    def allocate_for(self, ino, count, ahead):
        found = self.space.allocate_for(ino, count, ahead)
        self._allocated += (found,)
        return found

    def free(self, blkno, count):
        self._afterwards += (partial(self.space.free, blkno, count),)

    def move(self, blkno, count):
        self._afterwards += (partial(self.space.move, blkno, count),)

    def write(self, blkno, data):
        if self.space.is_moved(blkno, len(data) // BLOCK_SIZE):
            raise CommitNeeded
        self._writes += ((blkno, data),)

    def _write_data(self):
        for blkno, data in self._writes:
            self.space.write(blkno, data)

    # Reading (the `Items` protocol)

    cpdef bytes lookup(self, bytes key):
        cdef ItemChange known = self._changes.get(key)
        if known is None:
            return self.store.lookup(key)
        return None if known.kind is DELETE or known.kind is DELETE_FORCE else known.value

    cpdef next(self, bytes key, bytes last=LAST_KEY):
        return next(self.items(key, last), None) if self._changed_in(key, last) else self.store.next(key, last)

    cpdef items(self, bytes first=FIRST_KEY, bytes last=LAST_KEY):
        stored, changed = self.store.items(first, last), self._changed_in(first, last)
        return _merged(stored, [self._changes[key] for key in changed]) if changed else stored

    def batches(self, first=FIRST_KEY, last=LAST_KEY):
        for key, value in self.items(first, last):
            yield Batch([key], [0], [value])

    cdef list _changed_in(self, bytes first, bytes last):
        """Return the keys of changed items from `first` to `last`, in ascending order."""
        if not self._changes:
            return None
        if self._keys is None:
            self._keys = sorted(self._changes)
        return self._keys[bisect_left(self._keys, first) : bisect_right(self._keys, last)]


def _merged(stored, list changes):
    """Yield (key, value) for the stored items with `changes` applied.  Both inputs must be sorted by key."""
    cdef ItemChange change
    item = next(stored, None)
    for change in changes:
        while item is not None and item[0] < change.key:
            yield item
            item = next(stored, None)
        if change.kind is not DELETE and change.kind is not DELETE_FORCE:
            yield change.key, change.value
        if item is not None and item[0] == change.key:
            item = next(stored, None)
    if item is not None:
        yield item
        yield from stored
