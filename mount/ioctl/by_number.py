"""Ioctls for archivers, which address a file by its inode number (spec 06 §11.3).

Because the file is never opened, these ioctls take none of the kernel's locks, which a writer that is waiting for
offline data or free space may hold.  Nor do they prevent a program from being executed, or trigger inotify events.
"""

import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby, repeat

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_map import Piece, read_map
from scoutfs.files.errors import NoAttribute, NotFound, Refused, Stale, WrongType
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.inode_item import read_inode_item
from scoutfs.files.items import Items, fs_key, fs_range, key_fields, without_entries
from scoutfs.files.xattr.tags import is_hidden
from scoutfs.files.xattr.writing import remove_xattr, set_xattr
from scoutfs.format import ioctl as abi
from scoutfs.format import uses
from scoutfs.format.block import FormatError
from scoutfs.format.keys import FsType
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.ioctl.call import Call, check_flags
from scoutfs.mount.kernel_cache.handles import whole_blocks


def for_inode(serve: Callable[..., Awaitable[int]], *, even_if_unlinked: bool = False) -> Callable[..., Awaitable[int]]:
    """Wrap the handler `serve` so that it acts on the inode named in the argument, as if it were open for writing.

    even_if_unlinked: for the steps of a recall, whose reader may have the file open on another node.  They return no
        data, and a deletion that has already begun also removes what they add.
    """

    async def handler(call: Call, ino: int, **fields: int) -> int:
        with call.in_use(ino) as cached:
            # An orphan that no program holds may already be partly deleted.
            if ino not in call.runner().linkable:
                inode = await call.inode(ino)
                if not (inode.nlink or cached.opens or even_if_unlinked or await _is_open(call, ino)):
                    raise NotFound(f"inode {ino} was deleted")
            call.ino = ino
            call.may_write = True
            call.is_by_number = True
            return await serve(call, **fields)

    return handler


async def _is_open(call: Call, ino: int) -> bool:
    (use,) = await call.runner().client.uses.ask([ino])
    return use.is_open


async def get_items(call: Call, ino: int, flags: int, rows: int, room: int, after: bytes, last_type: int) -> int:
    """Copy an inode's items that follow the key `after` to the caller, except directory entries.  Return the size."""
    check_flags(flags, abi.ITEMS_COMMITTED | abi.ITEMS_LASTING)
    if last_type not in tuple(FsType):
        raise Refused(f"there are no items of type {last_type}")
    arguments = (ino, after, FsType(last_type), min(room, abi.ENVELOPE_SIZE))
    lasting = None
    if flags & abi.ITEMS_LASTING and after < fs_key(ino, FsType.INODE):
        with suppress(NotFound):
            lasting = await call.inode_with_version(ino)
    if flags & abi.ITEMS_COMMITTED:
        found = await call.ask_committed(_items, *arguments)
    else:
        found = await call.ask(ino, _items, *arguments)
    if lasting is not None:
        found[:1] = [(fs_key(ino, FsType.INODE), lasting.encode(call.volume.fmt_vers))]
    data = abi.build_pairs(found)
    await call.write(rows, data)
    return len(data)


async def get_many_items(call: Call, count: int, rows: int, room: int) -> int:
    """Copy the committed items of several inodes to the caller, except directory entries.  Return the size in bytes.

    The result stops before the first inode whose items do not all fit in the buffer.
    """
    if count > abi.MANY_INODES_MAX:
        raise Refused(f"{count} inodes are more than {abi.MANY_INODES_MAX}")
    inos = struct.unpack(f"<{count}Q", await call.read(rows, 8 * count))
    data = await call.ask_committed(_many_items, inos, min(room, abi.ENVELOPE_SIZE))
    await call.write(rows, data)
    return len(data)


async def get_uses(call: Call, count: int, flags: int, rows: int) -> int:
    """Copy the recent uses of several files to the caller, and return their number."""
    check_flags(flags, abi.USES_LOCAL)
    if count > abi.USES_MAX:
        raise Refused(f"{count} inodes are more than {abi.USES_MAX}")
    inos = struct.unpack(f"<{count}Q", await call.read(rows, 8 * count))
    runner = call.runner()
    found = map(runner.access_times.use_of, inos) if flags & abi.USES_LOCAL else await runner.client.uses.ask(inos)
    await call.write(rows, uses.build_entries(found))
    return count


async def set_hidden(call: Call, data_version: int, rows: int, room: int) -> int:
    """Set and remove several hidden xattrs of a file atomically, without changing its ctime."""
    try:
        changes = abi.parse_pairs(bytes(await call.read(rows, min(room, abi.ENVELOPE_SIZE))))
    except FormatError as error:
        raise Refused(str(error)) from error
    if len(dict(changes)) != len(changes) or not all(is_hidden(name) for name, _ in changes):
        raise Refused("an attribute is named twice, or lacks the tag hide")
    await call.change(_set_hidden, data_version, changes)
    return 0


async def read(call: Call, data: int, offset: int, length: int) -> int:
    """Copy a byte range of a file to the caller, and return the number of bytes, which is short only at EOF.

    Stores to mappings on this node are missing until they are written back, which changes the data version.  Forcing
    that with an invalidation would lose direct reads into these mappings.

    Raises OfflineError instead of waiting for a recall, which could in turn be waiting for the caller.
    """
    if length > abi.READ_MAX or offset + length > SIZE_MAX:
        raise Refused(f"{length} bytes at {offset} are too many for one read")
    found = await _online_data(call.runner(), call.ino, offset, length)
    await call.write(data, found)
    return len(found)


async def _online_data(runner: OperationRunner, ino: int, offset: int, length: int) -> bytes:
    async with runner.cache.pages.reading(ino) as held:
        while True:
            pieces, size = await held.ask(_pieces, ino, offset, length, runner.client)
            if not size:
                return b""
            start, end = whole_blocks(offset, size)
            async with runner.buffers.few:
                buffer = runner.buffers.take(end - start)
                is_current = await held.read_blocks(pieces, buffer[: end - start])
            # Otherwise a truncate or a release on this node has taken some of the blocks.
            if is_current:
                runner.buffers.hand_out(buffer)
                return bytes(buffer[offset - start :][:size])


def _pieces(items: Items, ino: int, offset: int, length: int, client: VolumeClient) -> tuple[list[Piece], int]:
    """Return the device locations of a byte range of a file, and the length of the range up to EOF."""
    inode = read_inode_item(items, ino, client.fmt_vers)
    if inode is None:
        raise NotFound(f"inode {ino} does not exist")
    if not inode.is_regular:
        raise WrongType(f"inode {ino} is not a regular file")
    end = min(offset + length, inode.size)
    if end <= offset:
        return [], 0
    first, last = offset // BLOCK_SIZE, (end - 1) // BLOCK_SIZE
    return read_map(items, ino, client.total_data_blocks, first, last, ahead=1).pieces(first, last), end - offset


def _items(items: Items, ino: int, after: bytes, last_type: FsType, room: int) -> list[tuple[bytes, bytes | None]]:
    """Return as many of an inode's items as fit in `room` bytes, as (key, value) pairs.

    If more items remain, the list ends with a pair whose value is None.
    """
    ranges = (
        (max(fs_key(ino, first), after), fs_range(ino, min(last, last_type))[1])
        for first, last in ((FsType.INODE, FsType.XATTR), (FsType.LINK_BACKREF, FsType.DATA_EXTENT))
    )
    found: list[tuple[bytes, bytes | None]] = []
    for key, value in chain.from_iterable(items.items(low, high) for low, high in ranges if low <= high):
        room -= len(key) + len(value) + 2 * abi.PAIR_HEAD.size
        if room < 0:
            return [*found, (b"", None)]
        if key != after:
            found.append((key, value))
    return found


def _many_items(items: Items, inos: Sequence[int], room: int) -> bytes:
    """Encode the items of as many inodes as fit in `room` bytes.  A pair whose value is None ends each inode."""
    parts = []
    for pairs in _items_of_each(items, inos):
        found: list[tuple[bytes, bytes | None]] = []
        room -= abi.PAIR_HEAD.size
        for key, value in pairs:
            room -= abi.PAIR_HEAD.size + len(key) + len(value)
            if room < 0:
                break
            found.append((key, value))
        if room < 0:
            break
        parts.append(abi.build_pairs([*found, (b"", None)]))
    return b"".join(parts)


def _items_of_each(items: Items, inos: Sequence[int]) -> Iterator[Iterable[tuple[bytes, bytes]]]:
    """Yield the items of each inode in `inos`.

    A tree search costs more than reading one file's items, so each run of consecutive inode numbers shares one search.
    """
    for _, numbered in groupby(enumerate(inos), lambda each: each[1] - each[0]):
        run = [ino for _, ino in numbered]
        following = run[0]
        for ino, pairs in groupby(without_entries(items, run[0], run[-1]), lambda pair: key_fields(pair[0])[1]):
            yield from repeat((), ino - following)
            yield pairs
            following = ino + 1
        yield from repeat((), run[-1] + 1 - following)


def _set_hidden(batch: WriteBatch, ino: int, data_version: int, changes: list[tuple[bytes, bytes | None]]) -> None:
    inode = batch.open(ino)
    if data_version not in (0, inode.data_version):
        raise Stale(f"inode {ino} has data version {inode.data_version}, not {data_version}")
    ctime = inode.ctime
    for name, value in changes:
        if value is not None:
            set_xattr(batch, ino, name, value, ROOT)
        else:
            with suppress(NoAttribute):
                remove_xattr(batch, ino, name, ROOT)
    inode.ctime = ctime
