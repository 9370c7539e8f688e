# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True, auto_pickle=False
"""Items of a writable mount for the fast path: reads from memory, and changes that are applied together.

This is the second implementation of `ItemCache`, `FreeLocks` and `WriteBatch` for the most frequent cases.  It works on
the same objects: containers of `ItemCache` and `LockClient`, which these never replace.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport UINT64_MAX, int64_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy

from scoutfs.client.volume.item_map cimport IS_COMPLETE, IS_DELETION, PERSISTENT, Position, Slot
from scoutfs.format.layout cimport LOCK_BITS, NO_SEQ, EntryHeader, compare, key_of, last_key_of, sort_form

import sys

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import BLOCK_MAX
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.keys import ORPHAN_TYPE, FsType, InodeIndexType, Zone
from scoutfs.format.payloads import LockMode
from scoutfs.metadata.blocks import NotCached

if sys.byteorder != "little":
    raise ImportError("the fast path needs a little-endian host")

cdef enum:
    NANOSECONDS = 1000000000
    NAME_MAX = 255
    FINGERPRINT_BITS = 32
    HELD_MAX = 8  # number of locks whose names are remembered
    DELETIONS_MAX = 256  # number of deletion items that a read skips

cdef int FS = Zone.FS, INODE_INDEX = Zone.INODE_INDEX, ORPHANS = Zone.ORPHAN, ORPHAN = ORPHAN_TYPE
cdef int INODE = FsType.INODE, XATTR = FsType.XATTR, DIRENT = FsType.DIRENT, DATA_EXTENT = FsType.DATA_EXTENT
cdef int META_SEQ = InodeIndexType.META_SEQ
cdef uint64_t LAST_BLOCK = BLOCK_MAX, UNWRITTEN = ExtentFlag.UNWRITTEN
cdef object READ = LockMode.READ, WRITE = LockMode.WRITE, WRITE_ONLY = LockMode.WRITE_ONLY


class Unusual(Exception):
    """The general code has to handle the request; nothing has changed yet."""


GENERAL = (Unusual, NotCached, ScoutfsError, trio.WouldBlock)
"""Errors after which the general code handles a request."""


@cython.final
cdef class Held:
    """Lock that a request can use without waiting.

    start, name: first key of the lock, and its sort form
    version: version of the items that are written under the lock
    generation: see `LockClient.refresh_gen`
    request, mode: number of the last request that has checked the lock, and the mode that it needed
    """


@cython.final
cdef class Change:
    """Change of an item that is not applied yet: the arguments of `ChangedItems.store`."""


@cython.final
cdef class Items:
    """Items under the locks of a mount.

    client: `VolumeClient`
    clock: returns the time of changes, in nanoseconds since the epoch

    A request calls `begin` or `begin_change`, then reads, then `create` to `update_inode` for its changes, and at last
    `apply`.  All methods except `apply` may raise one of the errors in `GENERAL`.
    """

    def __init__(self, client, clock):
        cache = client._cache
        self._client, self._cache, self._clock = client, cache, clock
        self._guard, self._reader = client._mutex._guard, client._reader
        self._locks, self._idle, self._held = client.locks._locks, client.locks._idle, []
        self._changed, self._deleted, self._trees = cache._items, cache._deleted, Trees(cache)
        # the first `change_count` belong to the current request; the objects are reused
        self.changes = []

    cdef int begin(self) except -1:
        """Begin a request that only reads."""
        if not self._client.is_leased():
            raise Unusual
        return self._begin()

    cdef int _begin(self) except -1:
        if self._guard.held:
            raise Unusual
        self._known_gen = self._cache.known_gen
        self._request += 1
        return self._trees.begin()

    cdef object begin_change(self):
        """Begin a request that changes items; return the context of operations."""
        self._begin()
        context = self._client.admit()  # checks the lease
        self.seq = context.transaction.seq
        cdef int64_t now = self._clock()
        self.now.seconds, self.now.nanoseconds, self.now.padding = now // NANOSECONDS, now % NANOSECONDS, 0
        self.change_count = 0
        return context

    # Locks

    cdef Held inode_lock(self, uint64_t ino, object mode):
        """Return the lock of an inode, see `lock`."""
        return self.lock(key_of(FS, ino >> LOCK_BITS << LOCK_BITS, 0, 0, 0), mode)

    cdef Held lock(self, Key start, object mode):
        """Return a lock that is held and free in a mode, as `FreeLocks.holds` does."""
        cdef Held held
        for held in self._held:
            if compare(&held.start, &start) == 0:
                break
        else:
            held = Held.__new__(Held)
            held.start, held.name = start, sort_form(&start)
            self._held = [held, *self._held[: HELD_MAX - 1]]
        if held.request == self._request and held.mode is mode:
            return held
        state = self._locks.get(held.name)
        if state is None:
            raise Unusual
        granted = state.mode
        if state.waiters or state.invalidations or not (granted is mode or (mode is READ and granted is WRITE)):
            raise Unusual
        if held.name in self._idle:
            self._idle.move_to_end(held.name)
        state.uses += 1
        if mode is WRITE:
            state.is_written = True
        held.generation = state.refresh_gen
        if <long long>held.generation > self._known_gen:
            raise Unusual
        if mode is not READ:
            held.version = max(self.seq, <uint64_t>state.write_seq)
        held.request, held.mode = self._request, mode
        return held

    # Reading

    cdef bint read_inode(self, uint64_t ino, InodeItem* inode) except -1:
        """Read an inode; return False if there is none."""
        cdef Key key = key_of(FS, ino, INODE, 0, 0)
        cdef Slot* slot = self._changed.find(&key)
        cdef Found found
        if slot is not NULL:
            _read_slot(slot, &found)
        elif not self._trees.first(&key, True, &key, &found):
            return False
        if found.is_deletion:
            return False
        if found.size != sizeof(InodeItem):
            # written by format version 1
            raise Unusual
        memcpy(inode, found.value, sizeof(InodeItem))
        return True

    cdef Entry find_entry(self, uint64_t dir_ino, bytes name) except *:
        """Return the directory entry with a name."""
        cdef Py_ssize_t size = PyBytes_GET_SIZE(name)
        cdef EntryHeader header
        cdef Found found
        if not 0 < size <= NAME_MAX:
            raise Unusual
        cdef uint64_t hash = _name_hash(name)
        if not self._first(key_of(FS, dir_ino, DIRENT, hash, 0), last_key_of(FS, dir_ino, DIRENT, hash), &found):
            return Entry(0, hash, 0, 0)
        if found.size != <Py_ssize_t>sizeof(header) + size or memcmp(found.value + sizeof(header), <char*>name, size):
            # another name has the same hash
            raise Unusual
        memcpy(&header, found.value, sizeof(header))
        if not header.ino or header.pos != found.key.third or found.key.fourth:
            # damage
            raise Unusual
        return Entry(header.ino, hash, header.pos, header.type)

    cdef bint has_xattr(self, uint64_t ino, InodeItem* inode, uint64_t hash) except -1:
        """Return True if an inode has an extended attribute whose name has this hash."""
        cdef Found found
        if not inode.next_xattr_id:
            return False
        return self._first(key_of(FS, ino, XATTR, hash, 0), last_key_of(FS, ino, XATTR, hash), &found)

    cdef bint has_any(self, uint64_t ino, int first_type, int last_type) except -1:
        """Return True if an inode has an item whose type is from `first_type` to `last_type`."""
        cdef Found found
        return self._first(key_of(FS, ino, first_type, 0, 0), last_key_of(FS, ino, last_type, UINT64_MAX), &found)

    cdef bint find_extent(self, uint64_t ino, uint64_t block, uint64_t total, Extent* extent) except -1:
        """Read the first extent of a file that ends at or behind a block; return False if there is none.

        The extent must be online, and within the `total` blocks of the data device.
        """
        cdef Key last = last_key_of(FS, ino, DATA_EXTENT, UINT64_MAX)
        cdef Found found
        if not self._first(key_of(FS, ino, DATA_EXTENT, block, 0), last, &found):
            return False
        if found.size != sizeof(ExtentItem) or found.key.fourth:
            raise Unusual
        memcpy(&extent.item, found.value, sizeof(ExtentItem))
        extent.start, extent.length = found.key.second + 1 - found.key.third, found.key.third
        if found.key.second > LAST_BLOCK or not 0 < extent.length <= found.key.second + 1:
            raise Unusual
        if extent.length > total or not 0 < extent.item.blkno <= total - extent.length:
            raise Unusual
        if extent.item.flags & ~UNWRITTEN:
            raise Unusual
        cdef Key longer = key_of(FS, ino, DATA_EXTENT, found.key.second, extent.length + 1)
        if self._first(longer, last_key_of(FS, ino, DATA_EXTENT, longer.second), &found):
            # damage: two extents end with the same block
            raise Unusual
        return True

    cdef bytes read_block(self, object space, uint64_t blkno):
        """Return the contents of a block of the data device that is in memory."""
        space.may_block = False
        try:
            return space.read(blkno, 1)
        finally:
            space.may_block = True

    cdef bint _first(self, Key low, Key high, Found* found) except -1:
        """Read the first item from `low` to `high`, which are keys of one inode; return False if there is none."""
        cdef Position at
        cdef Slot* slot = self._changed.seek(&low, &at)
        cdef Found stored
        cdef bint is_stored = not self._changed.has_all_of(&low) and self._trees.first(&low, True, &high, &stored)
        for _ in range(DELETIONS_MAX):
            if slot is not NULL and compare(&slot.key, &stored.key if is_stored else &high) <= 0:
                _read_slot(slot, found)
                slot = self._changed.step(&at)
            elif is_stored:
                found[0] = stored
            else:
                return False
            if not found.is_deletion:
                return True
            if is_stored and compare(&stored.key, &found.key) == 0:
                is_stored = self._trees.first(&found.key, False, &high, &stored)
        raise Unusual

    cdef bint _stored(self, const Key* key, Found* found) except -1:
        """Read an item that this mount has not changed; return False if there is none."""
        return not self._changed.has_all_of(key) and self._trees.first(key, True, key, found) and not found.is_deletion

    # Changes

    cdef int create(self, Held lock, Key key, bytes value, bint is_new) except -1:
        """Create an item; none must exist.

        is_new: the item belongs to an inode that the same request creates, or its key has never been used
        """
        cdef Slot* slot = NULL if is_new else self._changed.find(&key)
        cdef int flags = IS_COMPLETE if key.type == INODE else 0
        cdef Found found
        if slot is not NULL:
            if not slot.flags & IS_DELETION:
                raise Unusual
            flags |= slot.flags & PERSISTENT
        elif not is_new and self._stored(&key, &found):
            raise Unusual
        return self._add(lock, &key, value, lock.version, flags)

    cdef int delete(self, Held lock, Key key, bint is_known) except -1:
        """Delete an item, which must exist.  `is_known`: the request has read it."""
        cdef Slot* slot = self._changed.find(&key)
        cdef int flags = PERSISTENT
        cdef Found found
        if slot is not NULL:
            if slot.flags & IS_DELETION:
                raise Unusual
            flags &= slot.flags
        elif not is_known and not self._stored(&key, &found):
            raise Unusual
        return self._add(lock, &key, b"", lock.version, flags | IS_DELETION)

    cdef int create_extent(self, Held lock, uint64_t ino, Extent* extent) except -1:
        """Create an extent of a file."""
        value = PyBytes_FromStringAndSize(<char*>&extent.item, sizeof(ExtentItem))
        return self.create(lock, _extent_key(ino, extent), value, False)

    cdef int delete_extent(self, Held lock, uint64_t ino, Extent* extent) except -1:
        """Delete an extent that `find_extent` has read."""
        return self.delete(lock, _extent_key(ino, extent), True)

    cdef int set_orphan(self, Held lock, uint64_t ino, bint is_orphan) except -1:
        """Create or delete the item that marks an inode as an orphan."""
        cdef Held orphans = self.lock(key_of(ORPHANS, 0, ORPHAN, 0, 0), WRITE_ONLY)
        cdef int flags = PERSISTENT if is_orphan else PERSISTENT | IS_DELETION
        return self._force(orphans, lock, key_of(ORPHANS, 0, ORPHAN, ino, 0), b"", flags)

    cdef int index(self, int type, Held lock, uint64_t ino, uint64_t old, uint64_t new) except -1:
        """Move an inode in an index from the transaction `old` to `new`, as `WriteBatch` does; either may be NO_SEQ."""
        cdef Held index
        if new != NO_SEQ:
            index = self.lock(key_of(INODE_INDEX, 0, type, new >> LOCK_BITS << LOCK_BITS, 0), WRITE_ONLY)
            # a seq is used for one transaction: no tree has index items with the seq of the open one
            self._force(index, lock, key_of(INODE_INDEX, 0, type, new, ino), b"", 0)
        if old != NO_SEQ:
            index = self.lock(key_of(INODE_INDEX, 0, type, old >> LOCK_BITS << LOCK_BITS, 0), WRITE_ONLY)
            self._force(index, lock, key_of(INODE_INDEX, 0, type, old, ino), b"", PERSISTENT | IS_DELETION)
        return 0

    cdef int create_inode(self, Held lock, uint64_t ino, InodeItem* inode) except -1:
        """Create the item of an inode, and its position in the index of changes."""
        value = PyBytes_FromStringAndSize(<char*>inode, sizeof(InodeItem))
        self.create(lock, key_of(FS, ino, INODE, 0, 0), value, False)
        return self.index(META_SEQ, lock, ino, NO_SEQ, self.seq)

    cdef int update_inode(self, Held lock, uint64_t ino, InodeItem* inode) except -1:
        """Write a changed inode, with its new position in the index of changes."""
        cdef uint64_t before = inode.meta_seq
        if before != self.seq:
            inode.meta_seq = self.seq
            self.index(META_SEQ, lock, ino, before, self.seq)
        value = PyBytes_FromStringAndSize(<char*>inode, sizeof(InodeItem))
        return self._force(lock, lock, key_of(FS, ino, INODE, 0, 0), value, PERSISTENT)

    cdef uint64_t allocate(self, object space, uint64_t count) except 0:
        """Return the first of `count` consecutive free blocks of the data device.  Nothing may fail after this."""
        self._reader.may_read = space.may_block = False
        try:
            blkno, got = space.allocate(count)
        finally:
            self._reader.may_read = space.may_block = True
        if got < count or space.is_moved(blkno, count):
            space.give_back(blkno, got)
            raise Unusual
        return blkno

    cdef int apply(self) except -1:
        """Apply all changes as `ItemCache.apply` does."""
        cdef Change change
        cdef Py_ssize_t at
        for at in range(self.change_count):
            change = <Change>self.changes[at]
            if change.flags & (IS_DELETION | PERSISTENT) == IS_DELETION:
                self._changed.remove(&change.key)
            else:
                self._changed.store(change.lock, &change.key, change.value, change.version, change.flags)
            if self._deleted and not change.flags & IS_DELETION and change.lock in self._deleted:
                self._cache._shorten_deleted(change.lock, sort_form(&change.key))
        return 0

    cdef int _force(self, Held lock, Held primary, Key key, bytes value, int flags) except -1:
        """Write or delete an item, whether or not it exists.

        primary: lock of the inode that the item belongs to
        flags: those of a `Slot`; PERSISTENT counts only if this mount has not changed the item before
        """
        cdef Slot* slot = self._changed.find(&key)
        if slot is not NULL:
            flags = flags & ~PERSISTENT | slot.flags & PERSISTENT
        return self._add(lock, &key, value, max(lock.version, primary.version), flags)

    cdef int _add(self, Held lock, const Key* key, bytes value, uint64_t version, int flags) except -1:
        if self.change_count == len(self.changes):
            self.changes.append(Change())
        cdef Change change = <Change>self.changes[self.change_count]
        change.lock, change.key, change.value, change.version, change.flags = lock.name, key[0], value, version, flags
        self.change_count += 1
        return 0


cdef inline void _read_slot(const Slot* slot, Found* found) noexcept:
    found.key, found.seq, found.is_deletion = slot.key, slot.seq, slot.flags & IS_DELETION
    found.value, found.size = PyBytes_AS_STRING(<bytes>slot.value), PyBytes_GET_SIZE(<bytes>slot.value)


cdef inline Key _extent_key(uint64_t ino, const Extent* extent) noexcept:
    return key_of(FS, ino, DATA_EXTENT, extent.start + extent.length - 1, extent.length)


cdef uint64_t _name_hash(bytes name):
    """Return the hash of a name as `scoutfs.format.hashes.dirent_name_hash` does."""
    cdef const unsigned char* text = <const unsigned char*>PyBytes_AS_STRING(name)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(name), bits = 8 * size, at = 0, i
    cdef Py_ssize_t step = max(bits // FINGERPRINT_BITS, 1)
    cdef uint32_t fingerprint = 0, hash = 0x811C9DC5
    for i in range(FINGERPRINT_BITS):
        fingerprint <<= 1
        if at < bits:
            fingerprint |= (text[at >> 3] >> (7 - (at & 7))) & 1
            at += step
    for i in range(size):
        hash = (hash ^ text[i]) * <uint32_t>0x01000193
    return <uint64_t>fingerprint << 32 | hash
