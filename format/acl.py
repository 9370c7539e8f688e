"""Encoding of POSIX access control lists in extended attributes (spec 06 §4.7)."""

import struct as _struct
from enum import IntEnum
from typing import NamedTuple

from scoutfs.format.block import BlockError, FormatError
from scoutfs.format.checksum import Buffer

ACCESS_NAME = b"system.posix_acl_access"
DEFAULT_NAME = b"system.posix_acl_default"
ACL_VERSION = 2
NO_ID = 0xFFFFFFFF
"""The `id` of an entry that does not name a specific user or group."""

_VERSION = _struct.Struct("<I")
_ENTRY = _struct.Struct("<HHI")


class AclTag(IntEnum):
    """The kind of principal to which an ACL entry applies."""

    USER_OBJ = 0x01
    USER = 0x02
    GROUP_OBJ = 0x04
    GROUP = 0x08
    MASK = 0x10
    OTHER = 0x20


class AclEntry(NamedTuple):
    """Entry of an access control list.

    perm: permission bits: 4 for read, 2 for write, 1 for execute
    id: user or group ID; used only with the tags USER and GROUP
    """

    tag: AclTag
    perm: int
    id: int = NO_ID


def parse_acl(value: Buffer, what: str) -> tuple[AclEntry, ...]:
    """Decode an ACL from its xattr value: a 4-byte version, then 8 bytes per entry, in canonical order.

    Raises BlockError for an unknown version, and for unknown, missing or misordered entries.
    """
    if len(value) < _VERSION.size or (len(value) - _VERSION.size) % _ENTRY.size:
        raise BlockError(what, "length of access control list", len(value))
    (version,) = _VERSION.unpack_from(value)
    if version != ACL_VERSION:
        raise BlockError(what, "version of access control list", version, ACL_VERSION)
    entries = []
    for tag, perm, id in _ENTRY.iter_unpack(bytes(value[_VERSION.size :])):
        if tag not in tuple(AclTag) or perm > 7:
            raise BlockError(what, "entry of access control list", tag)
        entries.append(AclEntry(AclTag(tag), perm, id))
    tags = [entry.tag for entry in entries]
    once = (AclTag.USER_OBJ, AclTag.GROUP_OBJ, AclTag.OTHER)
    named = AclTag.USER in tags or AclTag.GROUP in tags
    has_required = all(tags.count(tag) == 1 for tag in once)
    masks_needed = 1 if named else 0
    if tags != sorted(tags) or not has_required or not masks_needed <= tags.count(AclTag.MASK) <= 1:
        raise BlockError(what, "entries of access control list")
    return tuple(entries)


def build_acl(entries: tuple[AclEntry, ...]) -> bytes:
    """Encode ACL entries as an xattr value.  Raises FormatError if a field is out of range."""
    try:
        return _VERSION.pack(ACL_VERSION) + b"".join(_ENTRY.pack(*entry) for entry in entries)
    except _struct.error as error:
        raise FormatError(f"access control list: {error}") from error
