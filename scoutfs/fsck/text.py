"""Text of findings: message templates, and keys, names, extents and types as text."""

from __future__ import annotations

import stat
from collections.abc import Callable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import NamedTuple

from scoutfs.files.inode import file_type
from scoutfs.format.dirent import DirentType
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.keys import FsType, InodeIndexType, Key, SrchType, Zone
from scoutfs.format.xattr import indx_entry


class Severity(Enum):
    """ERROR is damage. A NOTE is left by a crash, a running mount or an older release, and needs no action."""

    ERROR = "error"
    NOTE = "note"


class FindingText(NamedTuple):
    """Text of a kind of finding: a template for its details, and the consequence for the user."""

    severity: Severity
    template: str
    meaning: str


def error(template: str, meaning: str) -> FindingText:
    """Return the message of a finding that is damage."""
    return FindingText(Severity.ERROR, template, meaning)


def note(template: str, meaning: str) -> FindingText:
    """Return the message of a finding that is not damage."""
    return FindingText(Severity.NOTE, template, meaning)


_FS_TEXT: Mapping[int, Callable[[Key], str]] = MappingProxyType(
    {
        FsType.INODE: lambda key: f"inode {key.first}",
        FsType.XATTR: lambda key: f"part {key.fourth} of attribute {key.third} of inode {key.first}",
        FsType.DIRENT: lambda key: f"the entry at position {key.third} of directory {key.first}",
        FsType.READDIR: lambda key: f"the readdir entry at position {key.second} of directory {key.first}",
        FsType.LINK_BACKREF: lambda key: f"the back-reference of inode {key.first} to directory {key.second}",
        FsType.SYMLINK: lambda key: f"part {key.second} of the target of symbolic link {key.first}",
        FsType.DATA_EXTENT: lambda key: f"the extent of inode {key.first} that ends at block {key.second}",
    }
)
_ZONE_TEXT: Mapping[int, Callable[[Key], str]] = MappingProxyType(
    {
        Zone.INODE_INDEX: lambda key: f"inode {key.third} at {key.second} in the {index_name(key.type)} index",
        Zone.ORPHAN: lambda key: f"the orphan inode {key.second}",
        Zone.QUOTA: lambda key: f"the quota rule {key.second:016x}",
        Zone.XATTR_TOTL: lambda key: f"the total {key.first}.{key.second}.{key.third}",
        Zone.XATTR_INDX: lambda key: f"the attribute index {indx_text(key)}",
        Zone.FS: lambda key: _FS_TEXT[key.type](key),
        Zone.LOG_TREES: lambda key: f"the log tree {key.second} of node {key.first:016x}",
        Zone.MOUNTED_CLIENT: lambda key: f"the record of node {key.first:016x}",
        Zone.SRCH: lambda key: f"the search file or compaction {_srch_type(key.type)} {key.second}",
        Zone.FREE_EXTENT_BLKNO: lambda key: f"the free extent {extent_text(free_extent(key))}",
        Zone.FREE_EXTENT_ORDER: lambda key: f"the free extent {extent_text(free_extent(key))}, by its size",
        Zone.LOG_MERGE_STATUS: lambda key: "the merge status",
        Zone.LOG_MERGE_RANGE: lambda key: "a merge range",
        Zone.LOG_MERGE_REQUEST: lambda key: f"the merge request {key.second} of node {key.first:016x}",
        Zone.LOG_MERGE_COMPLETE: lambda key: f"the merge completion {key.first}",
        Zone.LOG_MERGE_FREEING: lambda key: f"the merged log tree {key.first}",
    }
)


def key_text(key: Key) -> str:
    """Return the name of the item that `key` belongs to, and the key."""
    try:
        return f"{_ZONE_TEXT[key.zone](key)} ({key})"
    except KeyError:
        return f"item {key}"


def extent_text(extent: Extent) -> str:
    """Return `first-last`, or one number."""
    return f"{extent.start}-{extent.last}" if extent.length > 1 else str(extent.start)


def blocks_text(extent: Extent, verb: str = "") -> str:
    """Return `block N VERBs` or `blocks N-M VERB`; without `verb`, "is" or "are"."""
    one = extent.length == 1
    inflected = verb + ("s" if one and verb else "") or ("is" if one else "are")
    return f"{'block' if one else 'blocks'} {extent_text(extent)} {inflected}"


def name_text(name: bytes) -> str:
    """Return `name` in quotes; bytes that are not printable ASCII are escaped."""
    return repr(name)[1:]


def mode_text(mode: int) -> str:
    """Return the file type of `mode`."""
    return file_type(mode, f"inode of unknown type {stat.S_IFMT(mode):#o}")


def dirent_type_text(type: int) -> str:
    """Return the file type of a directory entry."""
    try:
        return DirentType(type).name
    except ValueError:
        return f"type {type}"


def index_name(type: int) -> str:
    """Return the name of an inode index, as `scoutfs walk-inodes` spells it."""
    try:
        return InodeIndexType(type).name.lower()
    except ValueError:
        return f"unknown ({type})"


def indx_text(key: Key) -> str:
    """Return `major.minor.ino` of an item of the attribute index, and the id of the attribute."""
    entry = indx_entry(key)
    return f"{entry.major}.{entry.minor}.{entry.ino} (attribute id {entry.xid})"


def _srch_type(type: int) -> str:
    try:
        return SrchType(type).name
    except ValueError:
        return str(type)
