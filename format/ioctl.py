"""Request numbers and structures of ioctl(2), on little-endian hosts (spec 06 §6).

`rows` is the address of the buffer for results, and `room` its size: in entries, or in bytes where a request says so.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from types import MappingProxyType
from typing import Any, NamedTuple

from construct import Array, Bytes, Int8ul, Int16ul, Int32sl, Int32ul, Int64sl, Int64ul, Padding

from scoutfs.format.block import FormatError
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.quota import QuotaRule

IN, OUT = 1 << 30, 1 << 31
"""Direction bits of a request number."""

RESERVED_META_BLOCKS = 16370 + 18311
"""Metadata blocks that are reserved for the server and for one client."""

_NANOSECONDS, _U64_MAX = 1_000_000_000, (1 << 64) - 1


class Ioctl(NamedTuple):
    """Request: its whole number, and the structure of its argument."""

    number: int
    argument: FixedStruct

    def build(self, fields: Mapping[str, Any]) -> bytes:
        """Encode an argument; missing fields are 0, unknown ones are ignored.  Raises ConstructError."""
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
"""Start of the result of INO_PATH; the path and a zero byte follow, and `path_bytes` counts both."""
WaitingEntry = FixedStruct(*_u64("ino block"), "ops" / Int8ul, _pad(7))
InoEntry = FixedStruct("ino" / Int64ul)
AllocEntry = FixedStruct(*_u64("id blocks"), _pad(1), "flags" / Int8ul, _pad(6))
TotalEntry = FixedStruct("name" / Array(3, Int64ul), "total" / Int64sl, "count" / Int64sl)
LinkHead = FixedStruct(
    *_u64("dir_ino pos ino"), "entry_bytes" / Int16ul, "is_last" / Int8ul, "type" / Int8ul, "name_bytes" / Int8ul
)
"""Start of an entry of GET_REFERRING_ENTRIES; the name and a zero byte follow, padded to `LINK_ALIGNMENT`."""
IndexEntry = FixedStruct(*_u64("minor ino"), "major" / Int8ul, _pad(7))

LINK_ALIGNMENT = 16
ALLOC_META, ALLOC_AVAIL = 1, 2
"""`flags` of an `AllocEntry`."""

_SEQS = "meta_seq data_seq data_version online_blocks offline_blocks"
_TIMES = ("ctime_sec" / Int64ul, "ctime_nsec" / Int32ul, "crtime_nsec" / Int32ul, "crtime_sec" / Int64ul)
_ATTR_X = (*_u64(f"mask flags {_SEQS}"), *_TIMES, *_u64("size retention project_id"))

ATTRIBUTE_ENDS: Mapping[str, int] = MappingProxyType(
    dict(zip(f"{_SEQS} ctime crtime size retention project_id".split(), (24, 32, 40, 48, 56, 68, 80, 88, 96, 104)))
)
"""Attributes in the order of their bits in `mask`, with the offset at which each ends in the argument."""

WALK_INODES = _request(
    1, IN, "first" / WalkEntry, "last" / WalkEntry, "rows" / Int64ul, "room" / Int32ul, "index" / Int8ul, _pad(11)
)
INO_PATH = _request(2, IN, *_u64("ino dir_ino pos rows"), "room" / Int16ul, _pad(6))
"""`room` is in bytes."""
RELEASE = _request(3, IN, *_u64("offset length data_version"))
STAGE = _request(4, IN, *_u64("data_version data offset"), "length" / Int32sl, _pad(4))
STAT_MORE = _request(5, OUT, *_u64(f"{_SEQS} crtime_sec"), "crtime_nsec" / Int32ul, _pad(4))
DATA_WAITING = _request(6, IN, *_u64("flags ino block rows"), "room" / Int16ul, _pad(6))
SETATTR_MORE = _request(7, IN, *_u64("data_version size flags"), *_TIMES)
LISTXATTR_HIDDEN = _request(8, IN | OUT, *_u64("id rows"), "room" / Int32ul, "hash" / Int32ul)
"""`room` is in bytes."""
SEARCH_XATTRS = _request(9, IN, *_u64("first last name rows is_end room"), "name_bytes" / Int16ul, _pad(6))
IS_END_OFFSET = 32
STATFS_MORE = _request(10, OUT, *_u64("fsid rid committed_seq total_meta_blocks total_data_blocks reserved"))
DATA_WAIT_ERR = _request(11, IN, *_u64("ino data_version offset count ops"), "err" / Int64sl)
ALLOC_DETAIL = _request(12, IN, *_u64("rows room"))
MOVE_BLOCKS = _request(13, IN, "from_fd" / Int32ul, _pad(4), *_u64("from_offset length offset data_version flags"))
RESIZE_DEVICES = _request(14, IN, *_u64("meta_blocks data_blocks"))
READ_XATTR_TOTALS = _request(15, IN, "first" / Array(3, Int64ul), *_u64("rows room"))
"""`room` is in bytes."""
GET_ALLOCATED_INOS = _request(16, IN, *_u64("ino rows room"))
"""`room` is in bytes."""
GET_REFERRING_ENTRIES = _request(17, IN, *_u64("ino dir_ino pos rows room"))
"""`room` is in bytes."""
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
ARGUMENT_AT, BUFFER_AT, ENVELOPE_SIZE = 8, 112, 16376
"""Offsets in an envelope, and its size: as large as a request number can tell."""
ENVELOPE = IN | OUT | ENVELOPE_SIZE << 16 | 0xE8 << 8 | 128
"""Number of the request that holds another one with its buffer, so that FUSE copies everything."""

ExtentEntry = FixedStruct(*_u64("logical physical length flags"))

GET_INODE = _request(129, IN, *_u64("ino rows"))
GET_EXTENTS = _request(130, IN, *_u64("block rows room"))
GET_SPACE = _request(
    131, OUT, *_u64("free_meta_blocks total_meta_blocks free_data_blocks total_data_blocks inode_count")
)
GROW = _request(132, 0, _pad(8))
SYNC = _request(133, 0, _pad(8))

POLICY_XATTR = b"scoutfs.hide.archive.policy"
"""Attribute of the root directory that says that the volume has an archiver."""
PAIR_HEAD = struct.Struct("<Ii")
"""Lengths of a name or key and of its value, which follow; the second is -1 if there is no value."""
ListenEntry = FixedStruct(*_u64("ino block"), "uid" / Int32ul, "op" / Int32ul)
WAITS_FOR_SPACE, WAITS_REMOTELY = 8, 16
"""`op` of a `ListenEntry`, besides those of a `WaitingEntry`."""
ITEMS_COMMITTED, ITEMS_LASTING = 1, 2
"""`flags` of GET_ITEMS."""

GET_ITEMS = _request(134, IN, *_u64("ino flags rows room"), "after" / Bytes(27), "last_type" / Int8ul, _pad(4))
"""`room` is in bytes."""
SET_HIDDEN = _request(135, IN, *_u64("ino data_version rows room"))
"""`room` is in bytes."""
RELEASE_INODE = _request(136, IN, "ino" / Int64ul, *RELEASE.argument.subcons)
STAGE_INODE = _request(137, IN, "ino" / Int64ul, *STAGE.argument.subcons)
PUNCH_INODE = _request(138, IN, "ino" / Int64ul, *PUNCH_OFFLINE.argument.subcons)
WALK_CHANGES = _request(139, IN | OUT, *_u64("seq ino rows room"))
LISTEN = _request(140, IN | OUT, *_u64("serial rows room"))
FAIL_WAITERS = _request(141, IN, *_u64("ino ops"), "error" / Int8ul, _pad(7))
SET_INODE_ATTR_X = _request(142, IN, *_ATTR_X[:2], "ino" / Int64ul, *_ATTR_X[3:])
"""`ino` takes the place of `meta_seq`, which cannot be set."""
COMMIT = _request(143, 0, _pad(8))
"""SYNC without the report of lost changes."""
GET_MANY_ITEMS = _request(144, IN, *_u64("count rows room"))
"""`rows` has `count` inode numbers before the call; `room` is in bytes."""
MANY_INODES_MAX = 128
"""Largest `count` of GET_MANY_ITEMS."""

FITRIM = Ioctl(0xC0185879, FixedStruct(*_u64("start length minimum")))
"""Request of Linux for fstrim(8), in bytes."""


def build_pairs(pairs: Iterable[tuple[bytes, bytes | None]]) -> bytes:
    """Encode names or keys with their values."""
    parts = []
    for name, value in pairs:
        parts += [PAIR_HEAD.pack(len(name), -1 if value is None else len(value)), name, value or b""]
    return b"".join(parts)


def parse_pairs(data: bytes) -> list[tuple[bytes, bytes | None]]:
    """Decode the result of `build_pairs`.  Raises FormatError."""
    pairs: list[tuple[bytes, bytes | None]] = []
    at, size = 0, len(data)
    while (name_at := at + PAIR_HEAD.size) <= size:
        name_bytes, value_bytes = PAIR_HEAD.unpack_from(data, at)
        at = value_at = name_at + name_bytes
        if value_bytes < 0:
            pairs.append((data[name_at:value_at], None))
        else:
            at += value_bytes
            pairs.append((data[name_at:value_at], data[value_at:at]))
    if at != size:
        raise FormatError("the last name or value is incomplete")
    return pairs


def attribute_mask(names: Collection[str]) -> int:
    """Return the `mask` that selects attributes."""
    return sum(1 << bit for bit, name in enumerate(ATTRIBUTE_ENDS) if name in names)


def attribute_fields(attributes: Mapping[str, int]) -> dict[str, int]:
    """Return `mask` and the fields of an argument for attributes, whose times are nanoseconds since the epoch."""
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
