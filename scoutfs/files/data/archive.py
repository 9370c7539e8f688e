"""Operations for archiving: release, stage, and punching holes in offline data (spec 06 §6.1).

None of these operations changes the contents seen by readers, so the data version, data_seq and times stay the same.
"""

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
    """Free a range of a file's blocks and mark them offline.  The data must already be in the archive.

    Preallocated blocks before EOF go offline too; holes stay holes.  Unlike in the kernel module, blocks past EOF
    become holes.  The archive has no data for them, so readers would block forever if the file grew later.

    Processes as much as fits in one transaction.  Returns the offset at which to continue, or `offset` + `length` when
    done; then call `release_past_eof`.  Raises Refused, WrongType, Stale if the data version differs, and the errors of
    `WriteBatch`.
    """
    inode = batch.open(ino)
    _check_regular(inode)
    if not length:
        return offset
    if _unaligned(offset, length):
        raise Refused(f"{length} bytes at {offset} are not whole blocks")
    _check_version(inode, data_version)
    block = offset // BLOCK_SIZE
    end = (offset + length) // BLOCK_SIZE
    eof_block = -(-inode.size // BLOCK_SIZE)
    for _ in range(EXTENTS_MAX):
        found = extent_at(batch, ino, block)
        if found is None or found.start >= end:
            block = end
            break
        start = max(found.start, block)
        stop = min(found.end, end)
        if start < eof_block:
            stop = min(stop, eof_block)
        if found.blkno:
            flags = ExtentFlag.OFFLINE if start < eof_block else 0
            set_extent(batch, inode, DataExtent(start, stop - start, 0, flags))
            batch.free(found.blkno + start - found.start, stop - start)
        block = stop
    batch.set(inode)
    return block * BLOCK_SIZE


def release_past_eof(batch: WriteBatch, ino: int) -> bool:
    """Free a batch of the preallocated blocks past EOF of a fully released file.  Return True if none are left."""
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
    """Write data recalled from the archive back into a file, and return the number of bytes written.

    Processes as much as fits in one transaction; call it again for the rest.  Online blocks are overwritten.  Raises
    Refused for a range that is not block-aligned or extends past EOF, WrongType, Stale if the data version differs,
    NoSpace, CommitNeeded, DeviceError, and the errors of `WriteBatch`.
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
    """Validate the arguments of a `stage` of `length` bytes.  Raises Refused, WrongType or Stale."""
    _check_regular(inode)
    end = offset + length
    if offset < 0 or offset % BLOCK_SIZE or end > inode.size or (end % BLOCK_SIZE and end != inode.size):
        raise Refused(f"{length} bytes at {offset} are not whole blocks of inode {inode.ino}")
    _check_version(inode, data_version)


def punch_offline(
    batch: WriteBatch,
    ino: int,
    offset: int,
    length: int,
    data_version: int,
    even_if_retained: bool = False,
    extents_max: int = 0,
) -> int:
    """Turn offline blocks of a file into a hole.

    extents_max: if not 0, a lower limit than `PUNCHED_MAX`

    Processes as much as fits in one transaction.  Returns the offset at which to continue, or `offset` + `length` when
    done.  Raises BadRange, WrongType, Stale if the data version differs, NotPermitted for a retained file, Refused for
    online blocks, and the errors of `WriteBatch`.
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
    block = offset // BLOCK_SIZE
    end = (offset + length) // BLOCK_SIZE
    for number in range(extents_max or PUNCHED_MAX):
        found = extent_at(batch, ino, block)
        if found is None or found.start >= end:
            block = end
            break
        if found.blkno:
            if number:
                break
            raise Refused(f"inode {ino}: block {max(found.start, block)} is online")
        start = max(found.start, block)
        stop = min(found.end, end)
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
