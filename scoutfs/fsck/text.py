"""Wording of findings: message templates, and formatting of keys, names, extents and types."""

import stat
from collections.abc import Callable, Mapping
from enum import Enum
from typing import NamedTuple

from scoutfs.files.inode import file_type
from scoutfs.format.dirent import DirentType
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.keys import FsType, InodeIndexType, Key, SrchType, Zone
from scoutfs.format.xattr import indx_entry


class Severity(Enum):
    """The severity of a finding.

    An ERROR is corruption. A NOTE is a harmless trace of a crash, a running node or an older release.
    """

    ERROR = "error"
    NOTE = "note"


class FindingText(NamedTuple):
    """The wording of a kind of finding: a message template, and the consequence for the user."""

    severity: Severity
    template: str
    meaning: str


def error(template: str, meaning: str) -> FindingText:
    """Define the wording of a finding that indicates corruption."""
    return FindingText(Severity.ERROR, template, meaning)


def note(template: str, meaning: str) -> FindingText:
    """Define the wording of a harmless finding."""
    return FindingText(Severity.NOTE, template, meaning)


_FS_TEXT: Mapping[int, Callable[[Key], str]] = frozendict(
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
_ZONE_TEXT: Mapping[int, Callable[[Key], str]] = frozendict(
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
    """Describe the item that `key` identifies, followed by the key itself."""
    try:
        return f"{_ZONE_TEXT[key.zone](key)} ({key})"
    except KeyError:
        return f"item {key}"


def extent_text(extent: Extent) -> str:
    """Format an extent as `first-last`, or as a single number if it has one block."""
    return f"{extent.start}-{extent.last}" if extent.length > 1 else str(extent.start)


def blocks_text(extent: Extent, verb: str = "") -> str:
    """Format an extent with a matching verb, as in "block 5 belongs" or "blocks 5-9 belong". The default is is/are."""
    one = extent.length == 1
    if not verb:
        inflected = "is" if one else "are"
    else:
        inflected = f"{verb}s" if one else verb
    return f"{'block' if one else 'blocks'} {extent_text(extent)} {inflected}"


def name_text(name: bytes) -> str:
    """Return `name` in quotes; bytes that are not printable ASCII are escaped."""
    return repr(name)[1:]


def mode_text(mode: int) -> str:
    """Return the name of the file type in `mode`."""
    return file_type(mode, f"inode of unknown type {stat.S_IFMT(mode):#o}")


def dirent_type_text(type: int) -> str:
    """Return the name of a directory entry type."""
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
    """Format the key of an attribute index item as `major.minor.ino`, followed by the attribute's ID."""
    entry = indx_entry(key)
    return f"{entry.major}.{entry.minor}.{entry.ino} (attribute id {entry.xid})"


def _srch_type(type: int) -> str:
    try:
        return SrchType(type).name
    except ValueError:
        return str(type)
