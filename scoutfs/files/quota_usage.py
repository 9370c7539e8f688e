"""Calculation of an inode's quota usage, and of the usage that is not yet in the totals (spec 08 §5)."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial, reduce
from itertools import groupby, islice
from operator import sub
from types import SimpleNamespace
from typing import cast

from scoutfs.files.data.extents import DataExtent, read_extents, scan_extents
from scoutfs.files.inode import BLOCK_SIZE, AnyInode, Inode, decode_inode
from scoutfs.files.items import NUMBER_MAX, Items, damaged, key_fields, without_entries
from scoutfs.files.long_scans import ROWS_AT_ONCE, Progress, scan
from scoutfs.files.quota_ledger import NOTHING, SPAN, Attributes, QuotaOwner, Usage
from scoutfs.files.xattr.indexes import read_totals
from scoutfs.files.xattr.reading import XattrName, list_xattrs, read_xattrs
from scoutfs.files.xattr.tags import is_hidden, parse_number
from scoutfs.format.block import BlockError
from scoutfs.format.keys import FsType

PREALLOCATED = 2048
"""Number of blocks past EOF that quotas do not charge for, because a node may have preallocated them on its own.

A file never gets more uncharged blocks than it has online blocks.
"""
EXTENTS_MAX = 256
"""Maximum number of extents examined when checking a request.  One transaction changes fewer than this."""
LINK_BYTES = 1024
"""Bytes of metadata charged for each further hard link.  They cover the longest name, so a rename is always free."""
XATTR_OVERHEAD = 64
"""Bytes charged for each xattr in addition to its name and value."""

_Pair = tuple[bytes, bytes]


def attributes_of(inode: AnyInode) -> Attributes:
    """Return the project, user and group of an inode."""
    return Attributes(inode.proj, inode.uid, inode.gid)


def charged_bytes(inode: AnyInode, extents: Iterable[DataExtent], stored: int | None = None) -> int:
    """Return the bytes that a file is charged for its blocks, whether online, offline or preallocated.

    stored: bytes of data in an offline file's copy, if known.  This is more accurate than the offline block count,
        because the holes of a restored file are offline too.
    """
    counts = reduce(partial(_add_extent, _blocks(inode.size)), extents if inode.is_regular else (), (0, 0))
    return _charged_bytes(inode, *counts, stored)


def read_usage(items: Items, inode: AnyInode, total_data_blocks: int, progress: Progress) -> Usage:
    """Return the usage of one inode.  Raises ScanPaused, and errors from reading items."""
    add = partial(_add_extent, _blocks(inode.size))
    counts = scan_extents(items, inode.ino, total_data_blocks, progress, add, (0, 0))
    in_xattrs = sum_xattrs(items, inode.ino, progress, lambda total, it: total + xattr_bytes(it.name, it.size))
    return Usage.of(1, _charged_bytes(inode, *counts, None), extra_metadata(inode, ()) + in_xattrs)


def sum_xattrs(items: Items, ino: int, progress: Progress, add: Callable[[int, XattrName], int]) -> int:
    """Add up the xattrs of an inode, starting at 0.  Raises ScanPaused and the errors of `list_xattrs`."""

    def read(first: XattrName | None) -> Iterator[XattrName]:
        return list_xattrs(items, ino) if first is None else list_xattrs(items, ino, first.hash, first.id)

    return scan(progress, "xattrs", read, ROWS_AT_ONCE, add, 0)


def _add_extent(eof: int, counts: tuple[int, int], extent: DataExtent) -> tuple[int, int]:
    """Add an extent to the numbers of allocated blocks before block `eof`, and of all blocks from there on."""
    inside = max(min(extent.end, eof) - extent.start, 0)
    return counts[0] + (inside if extent.blkno else 0), counts[1] + extent.length - inside


def _charged_bytes(inode: AnyInode, blocks: int, past_eof: int, stored: int | None) -> int:
    if inode.offline_blocks:
        if stored is None:
            blocks += inode.offline_blocks
        else:
            blocks = max(blocks, _blocks(stored))
    return (blocks + _charged_past_eof(inode, past_eof)) * BLOCK_SIZE


def extra_metadata(inode: AnyInode, xattrs: Iterable[tuple[bytes, int]]) -> int:
    """Return the bytes of metadata that an inode is charged beyond `INODE_BYTES`.

    Extents are free, because each stands for a block that is charged as data and is much larger.

    xattrs: name and size of each of its xattrs
    """
    links = 0 if inode.is_directory else max(inode.nlink - 1, 0)
    target = inode.size if inode.is_symlink else 0
    return links * LINK_BYTES + target + sum(xattr_bytes(name, size) for name, size in xattrs)


def xattr_bytes(name: bytes, size: int) -> int:
    """Return the bytes charged for an xattr.  Hidden ones are free: only administrators and the archiver set them."""
    return 0 if is_hidden(name) else XATTR_OVERHEAD + len(name) + size


def bytes_to_allocate(items: Items, ino: int, offset: int, end: int) -> int:
    """Return the size in bytes of the holes in a byte range, looking only at its first `EXTENTS_MAX` extents."""
    first = offset // BLOCK_SIZE
    stop = _blocks(end)
    extents = list(islice(read_extents(items, ino, NUMBER_MAX, first, stop - 1), EXTENTS_MAX))
    if len(extents) == EXTENTS_MAX:
        stop = min(stop, extents[-1].end)
    return (stop - first - _overlap(extents, first, stop)) * BLOCK_SIZE


def bytes_to_write(items: Items, inode: AnyInode, offset: int, end: int) -> int:
    """Return the bytes that a write adds to the charge, by filling holes and using uncharged preallocated blocks."""
    holes = bytes_to_allocate(items, inode.ino, offset, end)
    eof = _blocks(inode.size)
    stop = _blocks(end)
    if stop <= eof:
        return holes
    extents = list(islice(read_extents(items, inode.ino, NUMBER_MAX, eof), EXTENTS_MAX))
    paid = _charged_past_eof(inode, _overlap(extents, eof, NUMBER_MAX))
    return holes + max(_overlap(extents, eof, stop) - paid, 0) * BLOCK_SIZE


def read_total(items: Items, owner: QuotaOwner) -> Usage:
    """Return the total of an owner.  Raises errors from reading items."""
    inodes, data = _count_and_sum(items, owner.total_name)
    _, extra = _count_and_sum(items, owner.extra_total_name)
    return Usage.of(inodes, data, extra)


def read_backlog(items: Items, owner: QuotaOwner, span: int) -> Usage | None:
    """Return the usage in a span of inodes that the owner's total does not include yet.

    Returns None if the total is up to date for every inode in the span.

    Raises errors from reading items.
    """
    backlog = None
    scan = without_entries(items, span * SPAN, (span + 1) * SPAN - 1)
    for ino, pairs in groupby(scan, lambda pair: key_fields(pair[0])[1]):
        used, marked = _used_and_marked(items, owner, ino, pairs)
        if used != marked:
            backlog = Usage(*map(sub, used, marked)).plus(backlog or NOTHING)
    return backlog


def _count_and_sum(items: Items, name: tuple[int, int, int]) -> tuple[int, int]:
    total = next(read_totals(items, name), None)
    return (total.count, total.total) if total is not None and total.name == name else (0, 0)


def _used_and_marked(items: Items, owner: QuotaOwner, ino: int, pairs: Iterable[_Pair]) -> tuple[Usage, Usage]:
    """Return an inode's actual usage for `owner`, and the usage that the owner's total records for the inode.

    `pairs` are the inode's items as (key, value).
    """
    inode = None
    marked = NOTHING
    used_bytes = 0
    in_xattrs = 0
    for type, group in groupby(pairs, lambda pair: key_fields(pair[0])[2]):
        if type == FsType.INODE:
            inode = _decoded(items, ino, *next(group))
        elif type == FsType.XATTR:
            for name, value in read_xattrs(_as_items(items, group), ino):
                if name == owner.mark:
                    marked = marked.plus(Usage.of(1, parse_number(value), 0))
                elif name == owner.extra_mark:
                    marked = marked.plus(Usage(metadata=parse_number(value)))
                else:
                    in_xattrs += xattr_bytes(name, len(value))
        elif type == FsType.DATA_EXTENT and inode is not None and owner.owns(attributes_of(inode)):
            # Only the archive service knows the size of a copy, so take it from the mark that the service wrote.
            stored = min(marked.bytes, inode.size) if marked.inodes else None
            used_bytes = charged_bytes(inode, read_extents(_as_items(items, group), ino, NUMBER_MAX), stored)
    if inode is None or not owner.owns(attributes_of(inode)):
        return NOTHING, marked
    return Usage.of(1, used_bytes, extra_metadata(inode, ()) + in_xattrs), marked


def _decoded(items: Items, ino: int, key: bytes, value: bytes) -> Inode:
    try:
        return decode_inode(ino, value, 2)
    except BlockError as error:
        damaged(items, key, error)


def _as_items(items: Items, pairs: Iterator[_Pair]) -> Items:
    """Wrap already scanned (key, value) pairs in the `Items` interface, to avoid a slow B-tree search per item."""
    return cast(Items, SimpleNamespace(items=lambda first, last: pairs, blocks=items.blocks))


def _charged_past_eof(inode: AnyInode, blocks: int) -> int:
    return max(blocks - min(inode.online_blocks, PREALLOCATED), 0)


def _overlap(extents: Iterable[DataExtent], first: int, stop: int) -> int:
    """Return how many blocks in [first, stop) are covered by the extents."""
    return sum(max(min(extent.end, stop) - max(extent.start, first), 0) for extent in extents)


def _blocks(size: int) -> int:
    return -(-size // BLOCK_SIZE)
