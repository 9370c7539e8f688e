# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Compiled map of changed items.  `item_map.pyi` documents the interface.

Items are C structs stored in sorted chunks, so the items of an inode are adjacent in memory and a commit can read all
items in order.  Hash tables of Python objects would spend most of their time in CPU cache misses.

A `Position` or a pointer to a `Slot` is only valid until the next change.  No method lets another thread run while the
map is inconsistent.
"""

cimport cython
from cpython.bytes cimport PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc, PyMem_Realloc
from cpython.ref cimport Py_INCREF, Py_XDECREF
from libc.string cimport memcpy, memmove

from scoutfs.format.layout cimport compare, key_of, parse_key, sort_form

from scoutfs.format.keys import FsType

cdef enum:
    SLOTS = 64  # capacity of a chunk
    OVERHEAD = 88  # bytes that spec 04 §9.1 counts for each item in addition to its value

cdef int INODE = FsType.INODE


@cython.final
@cython.freelist(8)
cdef class Item:
    """Copy of a changed item."""


@cython.final
cdef class ChangedItems:
    """Sorted map of changed items.  Methods raise ValueError if a key has the wrong length."""

    def __dealloc__(self):
        while self._chunk_count:
            self._remove(self._chunk_count - 1, 0, self._chunks[self._chunk_count - 1].count)
        PyMem_Free(self._chunks)

    def __len__(self):
        return self._count

    cpdef Item get(self, bytes key):
        cdef Key wanted
        parse_key(key, &wanted)
        cdef Slot* slot = self.find(&wanted)
        return None if slot is NULL else _item(slot, key)

    cpdef Item first(self, bytes first, bytes last):
        cdef Key low, high
        cdef Position at
        parse_key(first, &low)
        parse_key(last, &high)
        cdef Slot* slot = self.seek(&low, &at)
        return None if slot is NULL or compare(&slot.key, &high) > 0 else _item(slot, sort_form(&slot.key))

    def between(self, bytes first, bytes last, Py_ssize_t limit):
        cdef Key low, high
        cdef Position at
        parse_key(first, &low)
        parse_key(last, &high)
        keys = []
        cdef Slot* slot = self.seek(&low, &at)
        while slot is not NULL and len(keys) < limit and compare(&slot.key, &high) <= 0:
            keys.append(sort_form(&slot.key))
            slot = self.step(&at)
        return keys

    cpdef bint is_complete(self, bytes key) except -1:
        cdef Key inode
        parse_key(key, &inode)
        inode = key_of(inode.zone, inode.first, INODE, 0, 0)
        cdef Slot* slot = self.find(&inode)
        return slot is not NULL and slot.flags & IS_COMPLETE != 0

    cpdef put(
        self, bytes lock, bytes key, bytes value, uint64_t seq,
        bint persistent=True, bint is_new_inode=False, bint is_deletion=False, bint is_delta=False,
    ):
        cdef Key parsed
        cdef Position at
        cdef Py_ssize_t size = len(value)
        cdef int kind = IS_DELETION * is_deletion | IS_DELTA * is_delta | IS_COMPLETE * is_new_inode
        parse_key(key, &parsed)
        cdef Slot* slot = self.seek(&parsed, &at)
        if slot is NULL or compare(&slot.key, &parsed) != 0:
            slot = self._insert(&at, &parsed)
            Py_INCREF(lock)
            slot.lock = <PyObject*>lock
        if slot.flags & DIRTY:
            self.dirty_bytes += size - PyBytes_GET_SIZE(<bytes>slot.value)
        else:
            self._chunks[at.chunk].dirty_count += 1
            self.dirty_count += 1
            self.dirty_bytes += OVERHEAD + size
        self.received_count -= slot.flags & RECEIVED != 0
        Py_INCREF(value)
        Py_XDECREF(slot.value)
        slot.value, slot.seq = <PyObject*>value, seq
        slot.flags = slot.flags & IS_COMPLETE | kind | PERSISTENT * persistent | DIRTY | UNLOGGED

    def put_received(self, bytes lock, bytes key, bytes value, uint64_t seq, bint is_deletion):
        cdef Key parsed
        cdef Position at
        self.put(lock, key, value, seq, True, False, is_deletion)
        parse_key(key, &parsed)
        cdef Slot* slot = self.seek(&parsed, &at)
        slot.flags = slot.flags & ~(DIRTY | UNSYNCED) | RECEIVED
        self._chunks[at.chunk].dirty_count -= 1
        self.dirty_count -= 1
        self.dirty_bytes -= OVERHEAD + len(value)
        self.received_count += 1

    cpdef drop(self, bytes key):
        cdef Key parsed
        cdef Position at
        parse_key(key, &parsed)
        cdef Slot* slot = self.seek(&parsed, &at)
        if slot is NULL or compare(&slot.key, &parsed) != 0:
            raise KeyError(key)
        self._remove(at.chunk, at.index, at.index + 1)

    def is_dirty(self, bytes lock):
        cdef Key first
        parse_key(lock, &first)
        cdef Slot* slot = _first_dirty(self, &first)
        return slot is not NULL and <bytes>slot.lock == lock

    def is_inode_dirty(self, bytes key):
        cdef Key first
        parse_key(key, &first)
        cdef Slot* slot = _first_dirty(self, &first)
        return slot is not NULL and slot.key.zone == first.zone and slot.key.first == first.first

    def first_dirty(self, bytes key):
        cdef Key first
        parse_key(key, &first)
        cdef Slot* slot = _first_dirty(self, &first)
        return None if slot is NULL else sort_form(&slot.key)

    def dirty_locks(self):
        cdef Position at = Position(0, -1)
        cdef Slot* slot
        cdef bytes lock = None
        locks = []
        while (slot := _next_dirty(self, &at)) is not NULL:
            if <bytes>slot.lock != lock:
                lock = <bytes>slot.lock
                locks.append(lock)
        return locks

    def dirty_between(self, bytes first, bytes last, Py_ssize_t limit):
        cdef Key low, high
        cdef Position at
        cdef Slot* slot
        cdef list keys = [], seqs = [], flags = [], values = []
        parse_key(first, &low)
        parse_key(last, &high)
        self.seek(&low, &at)
        at.index -= 1
        while (slot := _next_dirty(self, &at)) is not NULL and compare(&slot.key, &high) <= 0:
            if len(keys) == limit:
                return None
            keys.append(sort_form(&slot.key))
            seqs.append(slot.seq)
            flags.append(1 if slot.flags & IS_DELETION else 0)
            values.append(<bytes>slot.value)
        return keys, seqs, flags, values

    def dirty_items(self, uint64_t log):
        cdef Position at = Position(0, -1)
        cdef Slot* slot
        cdef tuple changed = ([], [], [], []), erased = ([], [], [], [])
        cdef list keys, seqs, flags, values
        cdef uint64_t last_seq = 0
        cdef object seq = 0  # shared by consecutive items
        while (slot := _next_dirty(self, &at)) is not NULL:
            keys, seqs, flags, values = erased if slot.flags & IS_DELETION and slot.only_in == log else changed
            if slot.seq != last_seq:
                seq = last_seq = slot.seq
            keys.append(sort_form(&slot.key))
            seqs.append(seq)
            flags.append(1 if slot.flags & IS_DELETION else 0)
            values.append(<bytes>slot.value)
        return changed, erased

    def mark_committed(self, uint64_t log, revived):
        cdef Position at = Position(0, -1)
        cdef Slot* slot
        cdef bint has_revived = bool(revived)
        deltas = []
        while (slot := _next_dirty(self, &at)) is not NULL:
            if not slot.flags & PERSISTENT and not (has_revived and sort_form(&slot.key) in revived):
                slot.only_in = log
            slot.flags = slot.flags & ~(DIRTY | UNSYNCED) | PERSISTENT
            self._chunks[at.chunk].dirty_count -= 1
            if slot.flags & IS_DELTA:
                deltas.append(sort_form(&slot.key))
        self.dirty_count = self.dirty_bytes = 0
        for key in deltas:
            self.drop(key)

    def take_unlogged(self, Py_ssize_t limit):
        cdef Position at = Position(0, -1)
        cdef Slot* slot
        cdef Py_ssize_t count = 0
        while count <= limit and (slot := _next_dirty(self, &at)) is not NULL:
            count += slot.flags & UNLOGGED != 0
        if count > limit:
            return None
        taken = _columns(self, UNLOGGED)
        at = Position(0, -1)
        while (slot := _next_dirty(self, &at)) is not NULL:
            if slot.flags & UNLOGGED:
                slot.flags = slot.flags & ~UNLOGGED | BEING_LOGGED | PERSISTENT
        return taken

    def mark_logged(self):
        cdef Position at = Position(0, -1)
        cdef Slot* slot
        while (slot := _next_dirty(self, &at)) is not NULL:
            slot.flags &= ~BEING_LOGGED

    def unsynced_items(self):
        return _columns(self, UNSYNCED)

    def is_inode_unsynced(self, bytes key):
        cdef Key first
        cdef Position at
        cdef Slot* slot
        parse_key(key, &first)
        self.seek(&first, &at)
        at.index -= 1
        while (slot := _next_dirty(self, &at)) is not NULL:
            if slot.key.zone != first.zone or slot.key.first != first.first:
                break
            if slot.flags & UNSYNCED:
                return True
        return False

    def drop_committed(self):
        cdef Py_ssize_t at, kept = 0
        cdef Chunk* chunk
        cdef Slot* slot
        cdef int index, count
        if self._count == self.dirty_count + self.received_count:
            return
        for at in range(self._chunk_count):
            chunk, count = &self._chunks[at], 0
            for index in range(chunk.count):
                slot = &chunk.slots[index]
                if slot.flags & (DIRTY | RECEIVED):
                    if slot.flags & PERSISTENT:
                        slot.flags &= ~IS_COMPLETE
                    chunk.slots[count] = slot[0]
                    count += 1
                else:
                    _release(slot)
            if count:
                chunk.count, chunk.last = count, chunk.slots[count - 1].key
                self._chunks[kept] = chunk[0]
                kept += 1
            else:
                PyMem_Free(chunk.slots)
        self._chunk_count, self._count = kept, self.dirty_count + self.received_count

    def drop_under(self, bytes lock):
        cdef Key first
        cdef Position at
        cdef Slot* slot
        cdef Chunk* chunk
        cdef int stop
        parse_key(lock, &first)
        while (slot := self.seek(&first, &at)) is not NULL and <bytes>slot.lock == lock:
            chunk, stop = &self._chunks[at.chunk], at.index + 1
            while stop < chunk.count and <bytes>chunk.slots[stop].lock == lock:
                stop += 1
            self._remove(at.chunk, at.index, stop)

    # -- positions -----------------------------------------------------------------------------------------------------

    cdef Slot* seek(self, const Key* key, Position* at) noexcept:
        """Return the first item at or after `key`, or NULL if there is none, and store its position in `at`."""
        cdef Py_ssize_t low = 0, high = self._chunk_count, middle
        while low < high:
            middle = (low + high) >> 1
            if compare(&self._chunks[middle].last, key) < 0:
                low = middle + 1
            else:
                high = middle
        at.chunk, at.index = low, 0
        if low == self._chunk_count:
            return NULL
        cdef Slot* slots = self._chunks[at.chunk].slots
        low, high = 0, self._chunks[at.chunk].count - 1
        while low < high:
            middle = (low + high) >> 1
            if compare(&slots[middle].key, key) < 0:
                low = middle + 1
            else:
                high = middle
        at.index = <int>low
        return &slots[low]

    cdef Slot* step(self, Position* at) noexcept:
        """Advance `at` by one item and return that item, or NULL at the end of the map."""
        at.index += 1
        if at.index == self._chunks[at.chunk].count:
            at.chunk, at.index = at.chunk + 1, 0
        return &self._chunks[at.chunk].slots[at.index] if at.chunk < self._chunk_count else NULL

    cdef Slot* find(self, const Key* key) noexcept:
        """Return the item with exactly this key, or NULL if there is none."""
        cdef Position at
        cdef Slot* slot = self.seek(key, &at)
        return slot if slot is not NULL and compare(&slot.key, key) == 0 else NULL

    # -- chunks --------------------------------------------------------------------------------------------------------

    cdef Slot* _insert(self, Position* at, const Key* key) except NULL:
        """Insert and return an empty item at the position found by `seek`.  Updates `at` if the chunk is split."""
        cdef Chunk* chunk
        if not self._chunk_count:
            self._add_chunk(0)
        elif at.chunk == self._chunk_count:
            at.chunk -= 1
            at.index = self._chunks[at.chunk].count
        if self._chunks[at.chunk].count == SLOTS:
            self._add_chunk(at.chunk + 1)
            _split(&self._chunks[at.chunk], &self._chunks[at.chunk + 1])
            if at.index >= SLOTS // 2:
                at.chunk, at.index = at.chunk + 1, at.index - SLOTS // 2
        chunk = &self._chunks[at.chunk]
        cdef Slot* slot = &chunk.slots[at.index]
        memmove(slot + 1, slot, (chunk.count - at.index) * sizeof(Slot))
        slot[0] = Slot(key[0], NULL, NULL, 0, 0, 0)
        chunk.last = chunk.slots[chunk.count].key
        chunk.count += 1
        self._count += 1
        return slot

    cdef int _add_chunk(self, Py_ssize_t at) except -1:
        """Insert an empty chunk, which the caller has to fill."""
        cdef void* memory
        if self._chunk_count == self._capacity:
            memory = PyMem_Realloc(self._chunks, 2 * (self._capacity + 1) * sizeof(Chunk))
            if memory is NULL:
                raise MemoryError
            self._chunks, self._capacity = <Chunk*>memory, 2 * (self._capacity + 1)
        memory = PyMem_Malloc(SLOTS * sizeof(Slot))
        if memory is NULL:
            raise MemoryError
        cdef Chunk* chunk = &self._chunks[at]
        memmove(chunk + 1, chunk, (self._chunk_count - at) * sizeof(Chunk))
        chunk.slots, chunk.count, chunk.dirty_count = <Slot*>memory, 0, 0
        self._chunk_count += 1
        return 0

    cdef void _remove(self, Py_ssize_t at, int start, int stop) noexcept:
        """Remove the items at indexes [start, stop) from a chunk, and free the chunk if it becomes empty."""
        cdef Chunk* chunk = &self._chunks[at]
        cdef int index
        for index in range(start, stop):
            if chunk.slots[index].flags & DIRTY:
                chunk.dirty_count -= 1
                self.dirty_count -= 1
                self.dirty_bytes -= OVERHEAD + PyBytes_GET_SIZE(<bytes>chunk.slots[index].value)
            self.received_count -= chunk.slots[index].flags & RECEIVED != 0
            _release(&chunk.slots[index])
        memmove(&chunk.slots[start], &chunk.slots[stop], (chunk.count - stop) * sizeof(Slot))
        chunk.count -= stop - start
        self._count -= stop - start
        if chunk.count:
            chunk.last = chunk.slots[chunk.count - 1].key
        else:
            PyMem_Free(chunk.slots)
            self._chunk_count -= 1
            memmove(chunk, chunk + 1, (self._chunk_count - at) * sizeof(Chunk))


cdef Item _item(const Slot* slot, bytes key):
    cdef Item item = Item.__new__(Item)
    item.key, item.lock, item.value = key, <bytes>slot.lock, <bytes>slot.value
    item.seq, item.only_in = slot.seq, slot.only_in
    item.is_deletion, item.is_delta = slot.flags & IS_DELETION, slot.flags & IS_DELTA
    item.persistent, item.dirty = slot.flags & PERSISTENT, slot.flags & DIRTY
    item.is_complete = slot.flags & IS_COMPLETE
    return item


cdef tuple _columns(ChangedItems items, int wanted):
    """Return the keys, seqs, stored flags and values of the dirty items that have any of the `wanted` flags."""
    cdef Position at = Position(0, -1)
    cdef Slot* slot
    cdef list keys = [], seqs = [], flags = [], values = []
    while (slot := _next_dirty(items, &at)) is not NULL:
        if slot.flags & wanted:
            keys.append(sort_form(&slot.key))
            seqs.append(slot.seq)
            flags.append(1 if slot.flags & IS_DELETION else 0)
            values.append(<bytes>slot.value)
    return keys, seqs, flags, values


cdef Slot* _first_dirty(ChangedItems items, const Key* key) noexcept:
    """Return the first dirty item at or after `key`, or NULL if there is none."""
    cdef Position at
    items.seek(key, &at)
    at.index -= 1
    return _next_dirty(items, &at)


cdef Slot* _next_dirty(ChangedItems items, Position* at) noexcept:
    """Advance `at` to the next dirty item and return that item, or NULL if there is none."""
    cdef Chunk* chunk
    while at.chunk < items._chunk_count:
        chunk = &items._chunks[at.chunk]
        at.index += 1
        if not chunk.dirty_count or at.index >= chunk.count:
            at.chunk, at.index = at.chunk + 1, -1
        elif chunk.slots[at.index].flags & DIRTY:
            return &chunk.slots[at.index]
    return NULL


cdef void _split(Chunk* full, Chunk* empty) noexcept:
    """Move the upper half of a full chunk into an empty chunk."""
    cdef int index, half = SLOTS // 2
    memcpy(empty.slots, &full.slots[half], half * sizeof(Slot))
    for index in range(half):
        empty.dirty_count += empty.slots[index].flags & DIRTY != 0
    full.dirty_count -= empty.dirty_count
    full.count = empty.count = half
    empty.last, full.last = full.last, full.slots[half - 1].key


cdef inline void _release(Slot* slot) noexcept:
    Py_XDECREF(slot.lock)
    Py_XDECREF(slot.value)
