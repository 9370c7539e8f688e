"""Queries of the indexes of the whole volume, from the committed trees and without locks (spec 06 §6.1, §8)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TypeVar

from scoutfs.files.batch import WriteBatch
from scoutfs.files.errors import Refused
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.xattr.indexes import IndexedInode, read_totals, read_xattr_index, walk_inodes
from scoutfs.files.xattr.search import search_xattrs
from scoutfs.format import ioctl as abi
from scoutfs.format.keys import InodeIndexType
from scoutfs.format.xattr import NAME_MAX, IndxEntry
from scoutfs.metadata.forest import Forest
from scoutfs.mount.ioctl.call import Call, entries_in

ENTRIES_MAX = 8192
"""Maximum number of entries in one result; programs go on until there is none."""

_INDEXES = (InodeIndexType.META_SEQ, InodeIndexType.DATA_SEQ)

_Row = TypeVar("_Row")


async def walk(call: Call, first: Mapping[str, int], last: Mapping[str, int], rows: int, room: int, index: int) -> int:
    """List inodes in the order of their changes."""
    if index >= len(_INDEXES):
        raise Refused(f"there is no index {index}")
    start, end = IndexedInode(first["seq"], first["ino"]), IndexedInode(last["seq"], last["ino"])
    await _sync_if_missed(call)
    # before the roots are fetched: they then have every entry up to this seq
    end = min(end, IndexedInode(await call.last_seq(), NUMBER_MAX))
    query = partial(walk_inodes, index=_INDEXES[index], first=start, last=end)
    found = await _committed(call, query, min(room, ENTRIES_MAX)) if start <= end else []
    return await call.put(rows, abi.WalkEntry, (entry._asdict() for entry in found))


async def changes(call: Call, seq: int, ino: int, rows: int, room: int) -> int:
    """List inodes by meta_seq as `walk` does, but also past the first open transaction; return the seq before that."""
    call.output = abi.WALK_CHANGES.build({"seq": await call.last_seq()})
    query = partial(walk_inodes, index=InodeIndexType.META_SEQ, first=IndexedInode(seq, ino))
    found = await _committed(call, query, min(room, ENTRIES_MAX))
    return await call.put(rows, abi.WalkEntry, (entry._asdict() for entry in found))


async def search(
    call: Call, first: int, last: int, name: int, rows: int, is_end: int, room: int, name_bytes: int
) -> int:
    """List the inodes that have a searchable attribute."""
    if name_bytes > NAME_MAX:
        raise Refused("the name is too long")
    if not (room := min(room, ENTRIES_MAX)) or last < first:
        return 0
    wanted = bytes(await call.read(name, name_bytes))

    def query(forest: Forest) -> Iterator[int]:
        return search_xattrs(forest.run, wanted, first, last, members_max=2 * ENTRIES_MAX)

    await _sync_if_missed(call)
    found = await _committed(call, query, room + 1)
    count = await call.put(rows, abi.InoEntry, ({"ino": ino} for ino in found[:room]))
    await call.write(call.address + abi.IS_END_OFFSET, (count == len(found)).to_bytes(8, "little"))
    return count


async def totals(call: Call, first: Sequence[int], rows: int, room: int) -> int:
    """List the totals of attributes."""
    most = min(entries_in(rows, room, abi.TotalEntry), ENTRIES_MAX)
    await _sync_if_missed(call)
    found = await _committed(call, partial(read_totals, first=(first[0], first[1], first[2])), most)
    entries = ({"name": total.name, "total": total.total, "count": total.count} for total in found)
    return await call.put(rows, abi.TotalEntry, entries)


async def xattr_index(call: Call, first: Mapping[str, int], last: Mapping[str, int], rows: int, room: int) -> int:
    """List the entries of indexed attributes."""
    start, end = (IndxEntry(at["major"], at["minor"], at["ino"], id) for at, id in ((first, 0), (last, NUMBER_MAX)))
    if start > end:
        raise Refused("the first position is after the last")
    await _sync_if_missed(call)
    found = await _committed(call, partial(read_xattr_index, first=start, last=end), min(room, ENTRIES_MAX))
    return await call.put(rows, abi.IndexEntry, (dict(zip(("major", "minor", "ino"), row)) for row in found))


async def inject_total(call: Call, name: Sequence[int], total: int, count: int) -> int:
    """Add to a total without an attribute, for tests."""
    await call.writable().run(WriteBatch.add_total, (name[0], name[1], name[2]), total, count)
    return 0


async def _sync_if_missed(call: Call) -> None:
    """Commit the changes of this mount if sync(2) does not: programs call that before they query an index."""
    if call.mount.runner is not None and not call.mount.is_synced:
        await call.mount.runner.client.sync()


async def _committed(call: Call, query: Callable[[Forest], Iterator[_Row]], count: int) -> list[_Row]:
    """Return the first `count` results of a query of the latest committed trees."""
    reader = call.mount.reader
    await reader.latest()
    return await reader.ask_in_thread(lambda: list(islice(query(reader.files.forest), count)))
