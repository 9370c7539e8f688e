# cython: annotation_typing=False, auto_pickle=False
"""Writes and fallocate (spec 06 §5.4, §5.9)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from scoutfs.files.attributes import written_by
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.allocation import DEFAULT_PREALLOCATION, Preallocation, allocate
from scoutfs.files.data.extent_changes import extent_at, set_extent
from scoutfs.files.data.extents import BLOCK_MAX, SCANNED_MAX, DataExtent, check_online
from scoutfs.files.errors import (
    FileTooLarge,
    IsADirectory,
    NoSpace,
    NotPermitted,
    Refused,
    TruncatePending,
    WrongType,
)
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.long_scans import ScanPaused
from scoutfs.files.quota import check_allocation, check_write
from scoutfs.files.quota_usage import bytes_to_allocate
from scoutfs.files.store import CommitNeeded, VersionNotOpen
from scoutfs.format.block import DATA_START_BLKNO
from scoutfs.format.checksum import Buffer
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import InodeFlag

RUNS_MAX = 32
"""Maximum number of extents written in one transaction."""
ALLOCATED_EXTENTS_MAX = 8
"""Maximum number of extents that one fallocate transaction allocates."""
ALLOCATED_BLOCKS_MAX = 32768
"""Maximum number of blocks in each extent that fallocate allocates."""

_TRUNCATE = int(InodeFlag.TRUNCATE)
_ZEROS = memoryview(bytes(BLOCK_SIZE))


class Written(NamedTuple):
    """Result of a write: the offset and length of the bytes written, and the updated inode."""

    offset: int
    length: int
    inode: InodeItem


def write(
    batch: WriteBatch,
    ino: int,
    offset: int | None,
    data: Buffer,
    caller: Caller | None,
    options: Preallocation = DEFAULT_PREALLOCATION,
    *,
    pages: bool = False,
) -> Written:
    """Write bytes to a regular file.

    offset: first byte to write, None to append
    caller: credentials for clearing set-id bits and capabilities, or None if they were cleared already
    pages: True for writeback of a memory mapping.  It keeps the set-id bits, succeeds even if metadata space is low,
        and is checked against quotas only if it fills holes (spec 06 §9.4, §14).

    Processes as much as fits in one transaction, at least one byte; call it again for the rest.  Raises IsADirectory,
    WrongType, NotPermitted for a retained file, FileTooLarge, QuotaExceeded, NoSpace, CommitNeeded, VersionNotOpen,
    TruncatePending, OfflineError if any data of the file is offline, DeviceError, and the errors of `WriteBatch`.
    """
    inode = batch.open(ino)
    check_changeable(inode)
    offset = inode.size if offset is None else offset
    if not data:
        return Written(offset, 0, inode)
    if not 0 <= offset < SIZE_MAX:
        raise FileTooLarge(f"inode {ino}: byte {offset} exceeds the maximum file size")
    data = data[: SIZE_MAX - offset]
    if not batch.quotas.no_rules and (not pages or bytes_to_allocate(batch, ino, offset, offset + len(data))):
        room = check_write(batch, inode, offset, offset + len(data)) // BLOCK_SIZE
        if room < options.blocks:
            options = options._replace(blocks=room + 1)
    need_online(batch, inode)
    if not pages:
        batch.need_space()
    if offset // BLOCK_SIZE > inode.size // BLOCK_SIZE:
        clear_past_eof(batch, inode)
    if caller is not None and not pages:
        written_by(batch, inode, caller)
    overwrites = partial(check_overwrite, batch, inode, None if pages else caller) if offset < inode.size else None
    count = write_blocks(batch, inode, offset, data, options, overwrites)
    set_contents_changed(batch, inode, max(inode.size, offset + count))
    return Written(offset, count, inode)


def preallocate(
    batch: WriteBatch,
    ino: int,
    offset: int,
    length: int,
    caller: Caller,
    *,
    keep_size: bool = False,
    took: Callable[[range], None] = lambda blocks: None,
    found_unwritten: Callable[[], None] = lambda: None,
) -> int:
    """Preallocate blocks for a range of a file, which read as zeros, as fallocate(2) does.

    took: called with each range of file blocks that was allocated, once the batch is applied
    found_unwritten: called if a part of the range was preallocated already

    Clears set-id bits and capabilities like a write.  Processes as much as fits in one transaction.  Returns the offset
    at which to continue, which is at least `offset` + `length` when done.  Raises Refused, NotPermitted for a retained
    file, and the errors of `write`.
    """
    inode = batch.open(ino)
    check_changeable(inode)
    if offset < 0 or length < 0:
        raise Refused(f"{length} bytes at {offset}")
    end = offset + length
    if end > SIZE_MAX:
        raise FileTooLarge(f"inode {ino}: byte {end} exceeds the maximum file size")
    if not length:
        return end
    check_allocation(batch, inode, offset, end)
    if not keep_size and end > inode.size:
        # Growing the file changes its data version, after which its offline data could no longer be staged.
        need_online(batch, inode)
    batch.need_space()
    written_by(batch, inode, caller)
    block = offset // BLOCK_SIZE
    last = (end - 1) // BLOCK_SIZE
    allocated = 0
    for _ in range(SCANNED_MAX):
        if block > last or allocated == ALLOCATED_EXTENTS_MAX:
            break
        found = extent_at(batch, ino, block)
        here = found if found is not None and found.start <= block else None
        if here is not None and here.blkno:
            if here.flags & ExtentFlag.UNWRITTEN:
                found_unwritten()
            block = here.end
            continue
        if here is not None:
            stop = here.end
        elif found is not None:
            stop = found.start
        else:
            stop = BLOCK_MAX + 1
        try:
            blkno, got = batch.allocate(min(stop - block, last + 1 - block, ALLOCATED_BLOCKS_MAX))
        except (NoSpace, CommitNeeded):
            if not allocated:
                raise
            break
        flags = (here.flags if here is not None else 0) | ExtentFlag.UNWRITTEN
        set_extent(batch, inode, DataExtent(block, got, blkno, flags))
        batch.when_applied(partial(took, range(block, block + got)))
        block += got
        allocated += 1
        if batch.space.allowance is not None:
            break  # its grant is used up
    size = min(block * BLOCK_SIZE, end)
    if not keep_size and size > inode.size:
        clear_past_eof(batch, inode)
        inode.size = size
        inode.next_data_version()
        inode.modified(batch.now)
    batch.set(inode)
    return max(block * BLOCK_SIZE, offset)


def check_fits(batch: WriteBatch, inode: InodeItem, offset: int, end: int) -> None:
    """Raise NoSpace if even an empty volume could not hold a byte range.  The other errors of `preallocate` go first.

    This is not NoDataSpace, for which the caller would wait while the archiver releases all other files in vain.
    """
    check_changeable(inode)
    count = -(-end // BLOCK_SIZE) - offset // BLOCK_SIZE + DATA_START_BLKNO
    if end <= SIZE_MAX and count > batch.space.total_blocks and count > batch.blocks.read_data_blocks():
        check_allocation(batch, inode, offset, end)
        raise NoSpace(f"inode {inode.ino}: {end - offset} bytes are more than the volume can hold")


def check_changeable(inode: InodeItem) -> None:
    """Raise IsADirectory, WrongType, NotPermitted or TruncatePending if the data of an inode cannot be changed."""
    if inode.is_regular and not inode.flags:
        return
    if inode.is_directory:
        raise IsADirectory(f"inode {inode.ino} is a directory")
    if not inode.is_regular:
        raise WrongType(f"inode {inode.ino} is not a regular file")
    if inode.retention:
        raise NotPermitted(f"inode {inode.ino} is retained")
    if inode.flags & _TRUNCATE:
        raise TruncatePending(inode.ino)


def check_overwrite(batch: WriteBatch, inode: InodeItem, caller: Caller | None, blkno: int, count: int) -> None:
    """Raise VersionNotOpen or CommitNeeded unless these device blocks may be overwritten in the open transaction.

    Call this after `written_by`, and before the size changes.
    """
    if not (batch.space.is_new(blkno, count) or batch.transaction.may_overwrite(inode)):
        raise VersionNotOpen(inode.ino, caller)


def need_online(batch: WriteBatch, inode: InodeItem, end: int | None = None) -> None:
    """Raise OfflineError if a file has offline data before byte `end`, which defaults to EOF.

    Call this before changing the inode.  Also raises CommitNeeded and the errors of `check_online`.
    """
    if not inode.offline_blocks:
        return
    progress = batch.progress
    try:
        check_online(batch, inode, batch.space.total_blocks, progress, end)
    except ScanPaused as paused:
        paused.keeps_locks |= "is_repeated" in progress  # or another node could make it start over forever
        # A release between the steps changes meta_seq, unless that is the seq of the open transaction already.
        progress.setdefault("meta_seq", None if inode.meta_seq == batch.seq else inode.meta_seq)
        raise
    if progress.get("meta_seq", inode.meta_seq) != inode.meta_seq:
        progress.clear()
        progress["is_repeated"] = True
        raise CommitNeeded


def set_contents_changed(batch: WriteBatch, inode: InodeItem, size: int) -> None:
    """Record a change to a file's data: set its size, advance its versions, seqs and times, and mark it dirty."""
    inode.size = size
    inode.data_seq = batch.seq
    inode.next_data_version()
    inode.modified(batch.now)
    batch.set(inode)


def write_blocks(
    batch: WriteBatch,
    inode: InodeItem,
    offset: int,
    data: Buffer,
    options: Preallocation,
    overwrites: Callable[[int, int], None] | None = None,
) -> int:
    """Write as many bytes as fit in one transaction; update the block counts, and return the number of bytes.

    overwrites: called with (first device block, count) before existing data is overwritten

    The caller updates size, versions and times.  Raises NoSpace, CommitNeeded, DeviceError, and errors from reading
    items.
    """
    end = offset + len(data)
    block = offset // BLOCK_SIZE
    last = (end - 1) // BLOCK_SIZE
    for run in range(RUNS_MAX):
        found = extent_at(batch, inode.ino, block)
        here = found if found is not None and found.start <= block else None
        if here is not None:
            stop = here.end
        elif found is not None:
            stop = found.start
        else:
            stop = BLOCK_MAX + 1
        count = min(stop, last + 1) - block
        written = here if here is not None and here.written else None
        if here is not None and here.blkno:
            blkno = here.blkno + block - here.start
            if written is None:
                set_extent(batch, inode, DataExtent(block, count, blkno, 0))
            elif overwrites is not None:
                overwrites(blkno, count)
        else:
            try:
                blkno, count = allocate(batch, inode, block, count, found, options)
            except (NoSpace, CommitNeeded):
                if not run:
                    raise
                break
        _write_run(batch, inode, written, block, blkno, count, offset, data)
        block += count
        if block > last:
            break
    return min(block * BLOCK_SIZE, end) - offset


def clear_past_eof(batch: WriteBatch, inode: InodeItem) -> None:
    """Zero the part of the last block that lies past EOF.  Call this before extending the file.

    A write that was never committed may have left data there.

    Raises DeviceError, and errors from reading items.
    """
    block, kept = divmod(inode.size, BLOCK_SIZE)
    extent = extent_at(batch, inode.ino, block) if kept else None
    if extent is not None and extent.start <= block and extent.written:
        blkno = extent.blkno + block - extent.start
        contents = batch.space.read(blkno, 1)
        if any(contents[kept:]):
            batch.write(blkno, contents[:kept] + bytes(BLOCK_SIZE - kept))


def read_block(batch: WriteBatch, inode: InodeItem, extent: DataExtent, block: int) -> bytearray:
    """Return the data of a written block of a file, with zeros past EOF.  Raises DeviceError."""
    contents = bytearray(batch.space.read(extent.blkno + block - extent.start, 1))
    kept = min(max(inode.size - block * BLOCK_SIZE, 0), BLOCK_SIZE)
    contents[kept:] = bytes(BLOCK_SIZE - kept)
    return contents


def _write_run(
    batch: WriteBatch,
    inode: InodeItem,
    written: DataExtent | None,
    block: int,
    blkno: int,
    count: int,
    offset: int,
    data: Buffer,
) -> None:
    """Write the part of `data` that falls into `count` contiguous blocks, starting at file block `block`.

    A partly covered block keeps the rest of its data, or is padded with zeros if it is new.  Whole blocks of a
    read-only buffer are written without copying.
    """
    start = block * BLOCK_SIZE
    stop = (block + count) * BLOCK_SIZE
    first = max(offset, start)
    last = min(offset + len(data), stop)
    middle = memoryview(data)[first - offset : last - offset]
    if first > start:
        old = _old_contents(batch, inode, written, block)
        skipped = first - start
        part = middle[: BLOCK_SIZE - skipped]
        batch.write(blkno, b"".join((old[:skipped], part, old[skipped + len(part) :])))
        middle = middle[len(part) :]
        blkno += 1
        count -= 1
    rest = len(middle) % BLOCK_SIZE
    if rest:
        old = _old_contents(batch, inode, written, last // BLOCK_SIZE)
        batch.write(blkno + count - 1, b"".join((middle[-rest:], old[rest:])))
        middle = middle[:-rest]
    if middle:
        batch.write(blkno, middle if middle.readonly else bytes(middle))


def _old_contents(batch: WriteBatch, inode: InodeItem, written: DataExtent | None, block: int) -> Buffer:
    return _ZEROS if written is None else read_block(batch, inode, written, block)
