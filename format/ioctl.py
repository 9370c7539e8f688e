"""Request numbers and argument structures for ioctl(2) on little-endian hosts (spec 06 §6).

In an argument, `rows` is the address of the result buffer and `room` is its capacity.  The capacity is a number of
entries unless the request says otherwise.
"""

import struct
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple

from construct import Array, Bytes, Int8ul, Int16ul, Int32sl, Int32ul, Int64sl, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.quota import QuotaRule

IN = 1 << 30
OUT = 1 << 31
"""Direction bits of a request number."""

RESERVED_META_BLOCKS = 16370 + 18311
"""Number of metadata blocks reserved for the server and one client."""

_NANOSECONDS = 1_000_000_000
_U64_MAX = (1 << 64) - 1


class Ioctl(NamedTuple):
    """An ioctl: its full request number, and the structure of its argument."""

    number: int
    argument: FixedStruct

    def build(self, fields: Mapping[str, Any]) -> bytes:
        """Encode the argument.  Missing fields default to 0, and unknown ones are ignored.  Raises ConstructError."""
        return self.argument.build({**_zeros(self.argument), **fields})


@cache
def _zeros(argument: FixedStruct) -> dict[str, Any]:
    return dict(argument.parse(bytes(argument.sizeof())))


def _request(nr: int, direction: int, *fields: Any) -> Ioctl:
    argument = FixedStruct(*fields)
    return Ioctl(direction | argument.sizeof() << 16 | 0xE8 << 8 | nr, argument)


def _u64(names: str) -> list[Any]:
    return [name / Int64ul for name in names.split()]


def _pad(size: int) -> Any:
    return "pad" / Padding(size)


WalkEntry = FixedStruct(*_u64("seq ino"), _pad(8))
PathHead = FixedStruct(*_u64("dir_ino pos"), "path_bytes" / Int16ul, _pad(6))
"""Header of an INO_PATH result.  The null-terminated path follows; `path_bytes` includes the null."""
WaitingEntry = FixedStruct(*_u64("ino block"), "ops" / Int8ul, _pad(7))
InoEntry = FixedStruct("ino" / Int64ul)
AllocEntry = FixedStruct(*_u64("id blocks"), _pad(1), "flags" / Int8ul, _pad(6))
TotalEntry = FixedStruct("name" / Array(3, Int64ul), "total" / Int64sl, "count" / Int64sl)
LinkHead = FixedStruct(
    *_u64("dir_ino pos ino"), "entry_bytes" / Int16ul, "is_last" / Int8ul, "type" / Int8ul, "name_bytes" / Int8ul
)
"""Header of a GET_REFERRING_ENTRIES entry.  The null-terminated name follows, padded to `LINK_ALIGNMENT`."""
IndexEntry = FixedStruct(*_u64("minor ino"), "major" / Int8ul, _pad(7))

LINK_ALIGNMENT = 16
ALLOC_META = 1
ALLOC_AVAIL = 2
"""Flags of an `AllocEntry`."""

_SEQS = "meta_seq data_seq data_version online_blocks offline_blocks"
_TIMES = ("ctime_sec" / Int64ul, "ctime_nsec" / Int32ul, "crtime_nsec" / Int32ul, "crtime_sec" / Int64ul)
_ATTR_X = (*_u64(f"mask flags {_SEQS}"), *_TIMES, *_u64("size retention project_id"))

ATTRIBUTE_ENDS: Mapping[str, int] = frozendict(
    dict(zip(f"{_SEQS} ctime crtime size retention project_id".split(), (24, 32, 40, 48, 56, 68, 80, 88, 96, 104)))
)
"""The inode attributes in the order of their bits in `mask`, each with its end offset in the argument."""

WALK_INODES = _request(
    1, IN, "first" / WalkEntry, "last" / WalkEntry, "rows" / Int64ul, "room" / Int32ul, "index" / Int8ul, _pad(11)
)
INO_PATH = _request(2, IN, *_u64("ino dir_ino pos rows"), "room" / Int16ul, _pad(6))
"""Request for a path of an inode.  `room` is in bytes."""
RELEASE = _request(3, IN, *_u64("offset length data_version"))
STAGE = _request(4, IN, *_u64("data_version data offset"), "length" / Int32sl, _pad(4))
STAT_MORE = _request(5, OUT, *_u64(f"{_SEQS} crtime_sec"), "crtime_nsec" / Int32ul, _pad(4))
DATA_WAITING = _request(6, IN, *_u64("flags ino block rows"), "room" / Int16ul, _pad(6))
SETATTR_MORE = _request(7, IN, *_u64("data_version size flags"), *_TIMES)
LISTXATTR_HIDDEN = _request(8, IN | OUT, *_u64("id rows"), "room" / Int32ul, "hash" / Int32ul)
"""Request for the names of hidden xattrs.  `room` is in bytes."""
SEARCH_XATTRS = _request(9, IN, *_u64("first last name rows is_end room"), "name_bytes" / Int16ul, _pad(6))
IS_END_OFFSET = 32
STATFS_MORE = _request(10, OUT, *_u64("fsid rid committed_seq total_meta_blocks total_data_blocks reserved"))
DATA_WAIT_ERR = _request(11, IN, *_u64("ino data_version offset count ops"), "err" / Int64sl)
ALLOC_DETAIL = _request(12, IN, *_u64("rows room"))
MOVE_BLOCKS = _request(13, IN, "from_fd" / Int32ul, _pad(4), *_u64("from_offset length offset data_version flags"))
RESIZE_DEVICES = _request(14, IN, *_u64("meta_blocks data_blocks"))
READ_XATTR_TOTALS = _request(15, IN, "first" / Array(3, Int64ul), *_u64("rows room"))
"""Request for xattr totals, starting at the name `first`.  `room` is in bytes."""
GET_ALLOCATED_INOS = _request(16, IN, *_u64("ino rows room"))
"""Request for the numbers of existing inodes, starting at `ino`.  `room` is in bytes."""
GET_REFERRING_ENTRIES = _request(17, IN, *_u64("ino dir_ino pos rows room"))
"""Request for the directory entries that refer to an inode.  `room` is in bytes."""
GET_ATTR_X = _request(18, IN, *_ATTR_X)
SET_ATTR_X = _request(19, IN, *_ATTR_X)
GET_QUOTA_RULES = _request(20, OUT, *_u64("hash number rows room"))
ADD_QUOTA_RULE = _request(21, IN, "rule" / Bytes(QuotaRule.sizeof()))
DEL_QUOTA_RULE = _request(22, IN, "rule" / Bytes(QuotaRule.sizeof()))
READ_XATTR_INDEX = _request(23, OUT, _pad(8), "first" / IndexEntry, "last" / IndexEntry, *_u64("rows room"))
PUNCH_OFFLINE = _request(24, IN, *_u64("offset length data_version flags"))
INJECT_TOTL_DELTA = _request(25, IN, *TotalEntry.subcons)

# -- requests that the kernel module lacks (spec 06 §11.3) -------------------------------------------------------------

EnvelopeHead = FixedStruct("number" / Int32ul, "result" / Int32sl)
COMMITTED_IS_ENOUGH = 1
"""Value of `result` with which a caller lets a query omit the changes that are only in intent logs."""
ARGUMENT_AT = 8
"""Offset of the wrapped request's argument in an envelope."""
BUFFER_AT = 112
"""Offset of the wrapped request's buffer in an envelope."""
ENVELOPE_SIZE = 16376
"""Size of an envelope in bytes, limited by the size field of a request number."""
ENVELOPE = IN | OUT | ENVELOPE_SIZE << 16 | 0xE8 << 8 | 128
"""The request that wraps another request together with its buffer, so that FUSE copies both."""

ExtentEntry = FixedStruct(*_u64("logical physical length flags"))

GET_INODE = _request(129, IN, *_u64("ino rows"))
GET_EXTENTS = _request(130, IN, *_u64("block rows room"))
GET_SPACE = _request(
    131, OUT, *_u64("free_meta_blocks total_meta_blocks free_data_blocks total_data_blocks inode_count")
)
GROW = _request(132, 0, _pad(8))
SYNC = _request(133, 0, _pad(8))

POLICY_XATTR = b"scoutfs.hide.archive.policy"
"""The xattr of the root directory that holds the archive policy.  It exists if the volume has an archiver."""
PAIR_HEAD = struct.Struct("<Ii")
"""Header of a pair: the lengths of the name (or key) and the value that follow.  Length -1 means no value."""
ListenEntry = FixedStruct(*_u64("ino block"), "uid" / Int32ul, "op" / Int32ul, "program" / Bytes(16))
WAITS_FOR_SPACE = 8
"""Value of `op` in a `ListenEntry` for a request that is waiting for free space."""
WAITS_REMOTELY = 16
"""Value of `op` in a `ListenEntry` for a request that is waiting on another node."""
WAITS_READ_ONLY = 32
"""Flag in `op` of a `ListenEntry` for a read that needs only its own range of the file."""
ITEMS_COMMITTED = 1
"""Flag for GET_ITEMS: read the committed items, without taking a lock."""
ITEMS_LASTING = 2
"""Flag for GET_ITEMS: close the file's data version, so that the next overwrite gets a new version."""

GET_ITEMS = _request(134, IN, *_u64("ino flags rows room"), "after" / Bytes(27), "last_type" / Int8ul, _pad(4))
"""Request for the items of an inode, except directory entries.  `room` is in bytes."""
SET_HIDDEN = _request(135, IN, *_u64("ino data_version rows room"))
"""Request to change the hidden xattrs of an inode.  `room` is in bytes."""
RELEASE_INODE = _request(136, IN, "ino" / Int64ul, *RELEASE.argument.subcons)
STAGE_INODE = _request(137, IN, "ino" / Int64ul, *STAGE.argument.subcons[:-1], "span" / Int32ul)
"""Variant of STAGE that takes an inode number.  Unless `span` is 0, it preallocates only within so many blocks."""
PUNCH_INODE = _request(138, IN, "ino" / Int64ul, *PUNCH_OFFLINE.argument.subcons)
STAGE_RUNS = _request(170, IN, *_u64("ino data_version rows count data"))
"""Request to stage the `count` ranges in `rows`, whose bytes follow each other at `data`, and take at most 1 MiB."""
PUNCH_RUNS = _request(171, IN, *_u64("ino data_version rows count"))
"""Request to turn the `count` offline ranges in `rows` into holes.  Each ends early at an allocated block."""
RUN = struct.Struct("<QQ")
"""Offset and length in bytes of a range in `STAGE_RUNS` and `PUNCH_RUNS`."""
RUNS_MAX = 256
WALK_CHANGES = _request(139, IN | OUT, *_u64("seq ino rows room"))
# 140 is reserved
FAIL_WAITERS = _request(141, IN, *_u64("ino ops"), "error" / Int8ul, "scope" / Int8ul, "unit" / Bytes(6))
"""Request to fail the waiters of a file.  `unit` is a little-endian number, which counts only with `FAIL_UNIT`."""
FAIL_ALL, FAIL_WHOLE, FAIL_UNIT = range(3)
"""Values of `scope`: all waiters, those that need the whole file, and the reads that need only one MiB of it."""
SET_INODE_ATTR_X = _request(142, IN, *_ATTR_X[:2], "ino" / Int64ul, *_ATTR_X[3:])
"""Variant of SET_ATTR_X that takes an inode number.  `ino` replaces `meta_seq`, which cannot be set."""
COMMIT = _request(143, 0, _pad(8))
"""Request to commit the node's changes.  Unlike SYNC, it does not report earlier writes that were lost."""
GET_MANY_ITEMS = _request(144, IN, *_u64("count rows room"))
"""Request for the items of several inodes.  On input, `rows` holds `count` inode numbers.  `room` is in bytes."""
MANY_INODES_MAX = 128
"""Maximum number of inodes in one GET_MANY_ITEMS request."""
GET_QUOTA_VERSION = _request(145, OUT, *_u64("version"))
"""Request for a number that changes whenever the quota rules may have changed.  It is 0 if the mount cannot tell."""
READ_INODE = _request(146, IN, *_u64("ino data offset length"))
"""Request for a byte range of a file's online data.  `data` is the address of the buffer."""
READ_MAX = 1 << 20
"""Maximum number of bytes in one READ_INODE request."""
GET_USES = _request(150, IN, *_u64("count flags rows"))
"""Request for the recent uses of files.  On input, `rows` holds `count` inode numbers."""
USES_MAX = 256
"""Maximum number of inodes in one GET_USES request."""
USES_LOCAL = 1
"""Flag for GET_USES: do not ask the other nodes."""

O_IOCTLS = 0o20000
"""O_ASYNC, the flag of open(2) that marks a descriptor as one for ioctls, which does not count as a reader.

Linux gives it no meaning for regular files.  Unlike O_NOATIME, it is not reserved for the owner of the file.  With
`norecall`, such a descriptor can be opened for an offline file, and its reads fail instead.
"""

WANT_RECALL = _request(153, 0, _pad(8))
"""Request that reads through this descriptor recall the whole file, even on a mount with `norecall`."""
LISTEN_NAMED = _request(154, IN | OUT, *_u64("serial rows room"))
"""Request for a `ListenEntry` for each waiter.  It waits briefly unless one is new since `serial`."""
SERVE_SPACE = _request(156, IN, *_u64("count rows"))
"""Request that passes a plan of `count` bytes to the queue for free space.  The report replaces it in `rows`."""
AWAIT_SHORTAGE = _request(157, IN, *_u64("milliseconds"))
"""Request that waits until a request of any node is waiting for free space, but no longer than the given time."""

FITRIM = Ioctl(0xC0185879, FixedStruct(*_u64("start length minimum")))
"""The standard Linux ioctl that fstrim(8) uses.  All fields are in bytes."""


def build_pairs(pairs: Iterable[tuple[bytes, bytes | None]]) -> bytes:
    """Encode (name, value) pairs, each with a `PAIR_HEAD`.  The name may be an item key, and the value may be None."""
    parts = []
    for name, value in pairs:
        parts += [PAIR_HEAD.pack(len(name), -1 if value is None else len(value)), name, value or b""]
    return b"".join(parts)


def parse_pairs(data: bytes) -> list[tuple[bytes, bytes | None]]:
    """Decode the (name, value) pairs that `build_pairs` encoded.  Raises FormatError if the data is truncated."""
    pairs: list[tuple[bytes, bytes | None]] = []
    at = 0
    size = len(data)
    while at + PAIR_HEAD.size <= size:
        name_bytes, value_bytes = PAIR_HEAD.unpack_from(data, at)
        name_at = at + PAIR_HEAD.size
        value_at = name_at + name_bytes
        at = value_at
        if value_bytes < 0:
            pairs.append((data[name_at:value_at], None))
        else:
            at += value_bytes
            pairs.append((data[name_at:value_at], data[value_at:at]))
    if at != size:
        raise FormatError("the last name or value is incomplete")
    return pairs


def attribute_mask(names: Collection[str]) -> int:
    """Return the bit mask that selects the named inode attributes."""
    return sum(1 << bit for bit, name in enumerate(ATTRIBUTE_ENDS) if name in names)


def attribute_fields(attributes: Mapping[str, int]) -> dict[str, int]:
    """Convert inode attributes to the fields of an ATTR_X argument, including `mask`.  Times are in nanoseconds."""
    fields = {**attributes, "mask": attribute_mask(attributes)}
    for name in attributes.keys() & {"ctime", "crtime"}:
        seconds, fields[f"{name}_nsec"] = divmod(attributes[name], _NANOSECONDS)
        fields[f"{name}_sec"] = seconds & _U64_MAX
    return fields


def masked_attributes(fields: Mapping[str, int]) -> dict[str, Any]:
    """Return the attributes that the `mask` of an argument selects; the reverse of `attribute_fields`."""
    found: dict[str, Any] = {**fields, "retention": bool(fields.get("retention", 0) & 1)}
    for name in ("ctime", "crtime"):
        found[name] = fields[f"{name}_sec"] * _NANOSECONDS + fields[f"{name}_nsec"]
    return {name: found.get(name) for bit, name in enumerate(ATTRIBUTE_ENDS) if fields["mask"] >> bit & 1}
