"""Archived files: release, stage and punch (spec 06 §6.1).

None of these operations changes the contents seen by readers, so the data version, data_seq and times stay the same.
"""

from __future__ import annotations

from scoutfs.files import versions
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.allocation import DEFAULT_PREALLOCATION, Preallocation
from scoutfs.files.data.extent_changes import extent_at, remove_extents, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.data.truncate import EXTENTS_MAX
from scoutfs.files.data.writing import write_blocks
from scoutfs.files.errors import BadRange, NotPermitted, Refused, Stale, WrongType
from scoutfs.files.inode import BLOCK_SIZE, AnyInode
from scoutfs.files.items import NUMBER_MAX
from scoutfs.format.checksum import Buffer
from scoutfs.format.extent import ExtentFlag

PUNCHED_MAX = 32
"""Maximum number of extents punched in one transaction."""


def release(batch: WriteBatch, ino: int, offset: int, length: int, data_version: int) -> int:
    """Free blocks of a file whose data is in the archive, and mark them offline.

    Preallocated blocks within the file become offline too; holes stay holes.  Blocks beyond end of file become holes,
    unlike in the original: the archive has no data for them, and readers of a file that grew later would block forever.

    Processes as much as fits in one transaction.  Returns the offset at which to continue, finally `offset` + `length`;
    then call `release_past_eof`.  Raises Refused, WrongType, Stale if the data has another version, and as
    `WriteBatch` does.
    """
    inode = batch.open(ino)
    _check_regular(inode)
    if not length:
        return offset
    if _unaligned(offset, length):
        raise Refused(f"{length} bytes at {offset} are not whole blocks")
    _check_version(inode, data_version)
    block, end, behind = offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE, -(-inode.size // BLOCK_SIZE)
    for _ in range(EXTENTS_MAX):
        found = extent_at(batch, ino, block)
        if found is None or found.start >= end:
            block = end
            break
        start, stop = max(found.start, block), min(found.end, end)
        if start < behind:
            stop = min(stop, behind)
        if found.blkno:
            flags = ExtentFlag.OFFLINE if start < behind else 0
            set_extent(batch, inode, DataExtent(start, stop - start, 0, flags))
            batch.free(found.blkno + start - found.start, stop - start)
        block = stop
    batch.set(inode)
    return block * BLOCK_SIZE


def release_past_eof(batch: WriteBatch, ino: int) -> bool:
    """Free preallocated blocks beyond the end of a fully released file; return True if none are left."""
    inode = batch.open(ino)
    if not inode.is_regular or inode.online_blocks or not inode.size:
        return True
    done = remove_extents(batch, inode, -(-inode.size // BLOCK_SIZE), EXTENTS_MAX)
    batch.set(inode)
    return done


def stage(
    batch: WriteBatch,
    ino: int,
    offset: int,
    data: Buffer,
    data_version: int,
    options: Preallocation = DEFAULT_PREALLOCATION,
) -> int:
    """Write data restored from the archive, up to end of file; return the number of bytes written.

    Processes as much as fits in one transaction; call it again for the rest.  Online blocks are overwritten.  Raises
    Refused for a range that is not aligned to blocks or exceeds the file, WrongType, Stale if the data has another
    version, NoSpace, CommitNeeded, DeviceError, and as `WriteBatch` does.
    """
    inode = batch.open(ino)
    check_stage(inode, offset, len(data), data_version)
    if not data:
        return 0
    batch.need_space()
    count = write_blocks(batch, inode, offset, data, options)
    inode.version = (inode.version + 1) & NUMBER_MAX
    batch.set(inode)
    return count


def check_stage(inode: AnyInode, offset: int, length: int, data_version: int) -> None:
    """Raise Refused, WrongType or Stale if `stage` would for `length` bytes."""
    _check_regular(inode)
    end = offset + length
    if offset < 0 or offset % BLOCK_SIZE or end > inode.size or (end % BLOCK_SIZE and end != inode.size):
        raise Refused(f"{length} bytes at {offset} are not whole blocks of inode {inode.ino}")
    _check_version(inode, data_version)


def punch_offline(
    batch: WriteBatch, ino: int, offset: int, length: int, data_version: int, even_if_retained: bool = False
) -> int:
    """Turn offline blocks of a file into a hole.

    Processes as much as fits in one transaction.  Returns the offset at which to continue, finally `offset` + `length`.
    Raises BadRange, WrongType, Stale if the data has another version, NotPermitted for a retained file, Refused for
    online blocks, and as `WriteBatch` does.
    """
    inode = batch.open(ino)
    if not length:
        return offset
    if _unaligned(offset, length):
        raise BadRange(f"{length} bytes at {offset} are not whole blocks")
    _check_regular(inode)
    _check_version(inode, data_version)
    if inode.retention and not even_if_retained:
        raise NotPermitted(f"inode {ino} is retained")
    block, end = offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE
    for number in range(PUNCHED_MAX):
        found = extent_at(batch, ino, block)
        if found is None or found.start >= end:
            block = end
            break
        if found.blkno:
            if number:
                break
            raise Refused(f"inode {ino}: block {max(found.start, block)} is online")
        start, stop = max(found.start, block), min(found.end, end)
        set_extent(batch, inode, DataExtent(start, stop - start, 0, 0))
        block = stop
    batch.set(inode)
    return block * BLOCK_SIZE


def _unaligned(offset: int, length: int) -> bool:
    return offset < 0 or length < 0 or offset + length - 1 > NUMBER_MAX or bool((offset | length) % BLOCK_SIZE)


def _check_regular(inode: AnyInode) -> None:
    if not inode.is_regular:
        raise WrongType(f"inode {inode.ino} is not a regular file")


def _check_version(inode: AnyInode, data_version: int) -> None:
    if inode.data_version != data_version:
        raise Stale(f"inode {inode.ino} has data version {inode.data_version}, not {data_version}")
    if versions.is_open(inode):
        raise Stale(f"inode {inode.ino} has been overwritten since its version was last read")
