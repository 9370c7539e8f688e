# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True
"""Compiled codec for B-tree blocks, which gives the same results as `btree_build` and `btree_columns` (spec 04 §3)."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memcpy, memset
from posix.mman cimport MAP_ANONYMOUS, MAP_FAILED, MAP_PRIVATE, PROT_READ, PROT_WRITE, mmap, munmap

from scoutfs.format.layout cimport Key, KeyBytes, compare, parse_key, sort_form

import sys

from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic
from scoutfs.format.btree import ITEM_SIZE, ITEMS_OFFSET, LEAF_HASH_OFFSET, MAX_HEIGHT, MAX_VALUE_SIZE, NODE_BASE
from scoutfs.format.checksum import checksum
from scoutfs.format.hashes import LEAF_BUCKETS

if sys.byteorder != "little":
    raise ImportError("the compiled codec needs a little-endian host")

cdef packed struct Header:
    uint32_t crc
    uint32_t magic
    uint64_t fsid
    uint64_t seq
    uint64_t blkno
    uint16_t item_root
    uint16_t nr_items
    uint16_t total_item_bytes
    uint16_t mid_free_len
    uint8_t level
    uint8_t padding[7]

cdef enum:
    BLOCK = 65536
    VALUE_ALIGN = 8
    BUCKETS = 1512
    VALUES_END = BLOCK - 2 * BUCKETS
    FIRST_LINK = 16  # link to the first item: links are relative to `item_root`

if (BLOCK, BUCKETS, VALUES_END) != (LARGE_BLOCK_SIZE, LEAF_BUCKETS, LEAF_HASH_OFFSET):
    raise ImportError("the structures of the compiled codec differ from the format")
if (sizeof(Item), sizeof(Header), FIRST_LINK) != (ITEM_SIZE, ITEMS_OFFSET, ITEMS_OFFSET - NODE_BASE):
    raise ImportError("the structures of the compiled codec differ from the format")

cdef uint32_t BTREE = Magic.BTREE, PRIME = 0x01000193
cdef Py_ssize_t VALUE_MAX = MAX_VALUE_SIZE
cdef int HEIGHT_MAX = MAX_HEIGHT
cdef uint32_t[9] POWERS  # Powers of PRIME.  Hashing a zero byte just multiplies the hash by PRIME.
cdef int _exponent
POWERS[0] = 1
for _exponent in range(8):
    POWERS[_exponent + 1] = POWERS[_exponent] * PRIME


cdef struct Ref:
    uint64_t blkno
    uint64_t seq


def encode_leaf(uint64_t fsid, uint64_t blkno, uint64_t block_seq, list keys, list seqs, list flags, list values):
    """Encode a sealed 64 KiB leaf.  Return None if an item is invalid or does not fit; `btree_build` reports why."""
    cdef Py_ssize_t count = len(keys), index, size
    cdef bytes block, key, value
    cdef uint64_t seq
    cdef int flag
    cdef Py_ssize_t end = VALUES_END, items_end = sizeof(Header) + count * sizeof(Item)
    if items_end > end or not count == len(seqs) == len(flags) == len(values):
        return None
    block = PyBytes_FromStringAndSize(NULL, BLOCK)
    cdef char* data = PyBytes_AS_STRING(block)
    cdef Header* header = <Header*>data
    cdef Item* items = <Item*>(data + sizeof(Header))
    cdef uint16_t* table = <uint16_t*>(data + VALUES_END)
    cdef uint32_t bucket
    memset(data, 0, items_end)
    memset(table, 0, 2 * BUCKETS)
    for index in range(count):
        if not (PyBytes_CheckExact(keys[index]) and PyBytes_CheckExact(values[index])):
            return None
        key, value = keys[index], values[index]
        size = PyBytes_GET_SIZE(value)
        if PyBytes_GET_SIZE(key) != sizeof(KeyBytes) or size > VALUE_MAX:
            return None
        try:
            seq, flag = seqs[index], flags[index]
        except OverflowError:
            return None
        if not 0 <= flag < 256:
            return None
        item = &items[index]
        parse_key(key, &item.key)
        item.seq, item.flags, item.val_len = seq, <uint8_t>flag, <uint16_t>size
        if size:
            end -= (size + VALUE_ALIGN - 1) // VALUE_ALIGN * VALUE_ALIGN
            if end < items_end:
                return None
            item.val_off = <uint16_t>end
            memcpy(data + end, PyBytes_AS_STRING(value), size)
            memset(data + end + size, 0, -size & (VALUE_ALIGN - 1))
        bucket = _hash(&item.key) % BUCKETS
        while table[bucket]:
            bucket = bucket + 1 if bucket + 1 < BUCKETS else 0
        table[bucket] = <uint16_t>(<char*>item - data)
    header.magic, header.fsid, header.seq, header.blkno = BTREE, fsid, block_seq, blkno
    _complete(data, count, end, VALUES_END)
    header.crc = checksum(memoryview(block)[4:])
    return block


def encode_parent(uint64_t fsid, uint64_t blkno, uint64_t block_seq, int level, list keys, list refs):
    """Return a sealed parent block of 64 KiB; None if a child is invalid or does not fit.

    refs: block number and seq of each child
    """
    cdef Py_ssize_t count = len(keys), index
    cdef Py_ssize_t end = BLOCK - count * sizeof(Ref), items_end = sizeof(Header) + count * sizeof(Item)
    cdef Ref ref
    cdef bytes block, key
    if not count or items_end > end or count != len(refs) or not 0 < level < HEIGHT_MAX:
        return None
    block = PyBytes_FromStringAndSize(NULL, BLOCK)
    cdef char* data = PyBytes_AS_STRING(block)
    cdef Header* header = <Header*>data
    cdef Item* items = <Item*>(data + sizeof(Header))
    memset(data, 0, items_end)
    for index in range(count):
        if not PyBytes_CheckExact(keys[index]) or PyBytes_GET_SIZE(keys[index]) != sizeof(KeyBytes):
            return None
        key = keys[index]
        try:
            ref.blkno, ref.seq = refs[index]
        except OverflowError:
            return None
        item = &items[index]
        parse_key(key, &item.key)
        item.val_off, item.val_len = <uint16_t>(BLOCK - (index + 1) * sizeof(Ref)), sizeof(Ref)
        memcpy(data + item.val_off, &ref, sizeof(Ref))
    header.magic, header.fsid, header.seq, header.blkno = BTREE, fsid, block_seq, blkno
    header.level = <uint8_t>level
    _complete(data, count, end, BLOCK)
    header.crc = checksum(memoryview(block)[4:])
    return block


cdef enum:
    SPARES = 16

# Memory from discarded leaves, kept for reuse because Linux takes 40 us to zero a new mapping.
cdef char* _spare[SPARES]
cdef int _spare_count = 0


cdef class Memory:
    """A copy of a leaf in a memory mapping of its own, because many 64 KiB blocks would fragment the heap.

    The free space in the middle of the leaf is not copied, so in a new mapping it uses no physical memory.
    """

    def __cinit__(self):
        global _spare_count
        cdef void* memory
        if _spare_count:
            _spare_count -= 1
            self.block = _spare[_spare_count]
            return
        memory = mmap(NULL, BLOCK, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
        if memory == MAP_FAILED:
            raise MemoryError
        self.block = <char*>memory

    def __dealloc__(self):
        global _spare_count
        if self.block != NULL and _spare_count < SPARES:
            _spare[_spare_count] = self.block
            _spare_count += 1
        elif self.block != NULL:
            munmap(self.block, BLOCK)


cdef class Column:
    """The keys, seqs, flags or values of a leaf, as a sequence that decodes each element on access."""

    def __len__(self):
        return self._count

    def __getitem__(self, index):
        cdef Py_ssize_t at, stop, step
        cdef list part
        if isinstance(index, slice):
            at, stop, step = index.indices(self._count)
            part = []
            while at < stop if step > 0 else at > stop:
                part.append(self._at(at))
                at += step
            return part
        at = index
        if at < 0:
            at += self._count
        if not 0 <= at < self._count:
            raise IndexError(index)
        return self._at(at)

    def __iter__(self):
        return iter(self[:])

    def __eq__(self, other):
        return self[:] == list(other)

    cdef object _at(self, Py_ssize_t index):
        cdef const Item* item = &self._items[index]
        if self._kind == KEYS:
            return sort_form(&item.key)
        if self._kind == VALUES:
            return PyBytes_FromStringAndSize(self._memory.block + item.val_off, item.val_len)
        return item.seq if self._kind == SEQS else item.flags


cdef Column _column(Memory memory, Py_ssize_t count, Kind kind):
    cdef Column column = Column.__new__(Column)
    column._memory, column._count, column._kind = memory, count, kind
    column._items = <const Item*>(memory.block + sizeof(Header))
    return column


def decode_leaf(bytes data):
    """Return the key, seq, flag and value columns of a 64 KiB leaf, and the total size of its items in bytes.

    Returns None if an item is invalid or the items are not in key order; `btree_columns` then decodes the block.
    """
    cdef const char* block = PyBytes_AS_STRING(data)
    cdef Header* header = <Header*>block
    cdef const Item* items = <const Item*>(block + sizeof(Header))
    cdef const Item* item
    cdef Py_ssize_t count, index, total, items_end, size, values = VALUES_END
    cdef Memory memory
    if PyBytes_GET_SIZE(data) != BLOCK:
        return None
    count = header.nr_items
    total = count * sizeof(Item)
    items_end = sizeof(Header) + total
    if header.level or items_end > VALUES_END:
        return None
    for index in range(count):
        item = &items[index]
        size = item.val_len
        if size > VALUE_MAX or size and not items_end <= item.val_off <= VALUES_END - size:
            return None
        if index and compare(&items[index - 1].key, &item.key) >= 0:
            return None
        total += (size + VALUE_ALIGN - 1) // VALUE_ALIGN * VALUE_ALIGN
        if size and item.val_off < values:
            values = item.val_off
    memory = Memory.__new__(Memory)
    memcpy(memory.block, block, items_end)
    memcpy(memory.block + values, block + values, VALUES_END - values)
    return (*[_column(memory, count, kind) for kind in (KEYS, SEQS, FLAGS, VALUES)], total)


cdef void _complete(char* data, Py_ssize_t count, Py_ssize_t values, Py_ssize_t values_end) noexcept:
    """Build the AVL links, zero the free space (which ends at offset `values`), and set the counts in the header."""
    cdef Header* header = <Header*>data
    cdef Py_ssize_t items_end = sizeof(Header) + count * sizeof(Item)
    memset(data + items_end, 0, values - items_end)
    header.item_root = _link(<Item*>(data + sizeof(Header)), 0, count, 0)
    header.nr_items, header.mid_free_len = <uint16_t>count, <uint16_t>(values - items_end)
    header.total_item_bytes = <uint16_t>(values_end - sizeof(Header) - (values - items_end))


cdef uint16_t _link(Item* items, Py_ssize_t start, Py_ssize_t end, uint16_t parent) noexcept:
    """Link items into a perfectly balanced AVL subtree of `parent`; return the link to its root, or 0 if empty."""
    cdef Py_ssize_t middle = start + (end - start) // 2
    cdef Item* top = &items[middle]
    cdef uint16_t own = <uint16_t>(FIRST_LINK + middle * sizeof(Item))
    if start == end:
        return 0
    top.parent = parent
    top.left, top.right = _link(items, start, middle, own), _link(items, middle + 1, end, own)
    top.height = 1
    if top.left:
        top.height = items[(top.left - FIRST_LINK) // sizeof(Item)].height + 1
    if top.right:
        top.height = max(top.height, items[(top.right - FIRST_LINK) // sizeof(Item)].height + 1)
    return own


cdef uint32_t _hash(Key* key) noexcept:
    """Return the hash of a key as `hashes.hash32` does."""
    cdef uint32_t value = 0x811C9DC5
    value = _hash_number(value, key.first)
    value = _hash_number(value, key.second)
    value = _hash_number(value, key.third)
    value = (value ^ key.fourth) * PRIME
    value = (value ^ key.zone) * PRIME
    value = (value ^ key.type) * PRIME
    return value * POWERS[5]


cdef inline uint32_t _hash_number(uint32_t value, uint64_t number) noexcept:
    """Add the 8 bytes of a number to a hash.  The high bytes, usually zero, are handled in a single multiplication."""
    cdef int left = 8
    while number:
        value = (value ^ <uint8_t>number) * PRIME
        number >>= 8
        left -= 1
    return value * POWERS[left]
