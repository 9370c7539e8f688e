"""Decoding by the declarations of the format, to compare the product's codecs with."""

from typing import Any

from construct import Container

from scoutfs.format.block import BlockError, parse
from scoutfs.format.checksum import Buffer
from scoutfs.format.inode import Inode, InodeV1, inode_size
from scoutfs.format.keys import Key


def key_of(text: str) -> Key:
    """Return the key with the text form `zone.first.type.second.third.fourth`."""
    return Key(*map(int, text.split(".")))


def parse_inode(value: Buffer, fmt_vers: int, what: str) -> Container[Any]:
    """Return the fields of `Inode`, with `proj` 0 for an item of 160 bytes.

    Volumes of format version 2 may contain both sizes.  Raises BlockError naming `what` for any other size.
    """
    if len(value) == Inode.sizeof() and fmt_vers >= 2:
        return parse(Inode, value, what)
    if len(value) != InodeV1.sizeof():
        raise BlockError(what, "length", len(value), inode_size(fmt_vers))
    inode = parse(InodeV1, value, what)
    inode.proj = 0
    return inode


def seconds_from_disk(sec: int) -> int:
    """Return the signed seconds for the unsigned field of an inode's timestamp."""
    return sec - 2**64 if sec >= 2**63 else sec


def seconds_to_disk(seconds: int) -> int:
    """Return the unsigned field for signed seconds, modulo 2^64."""
    return seconds % 2**64
