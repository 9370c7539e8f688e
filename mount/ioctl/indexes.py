"""Ioctls that query the volume-wide indexes.  They read the committed trees and take no locks (spec 06 §6.1, §8)."""

import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice

from scoutfs.errors import ScoutfsError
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
"""Maximum number of entries returned by one call.  Programs repeat a call until it returns none."""

_INDEXES = (InodeIndexType.META_SEQ, InodeIndexType.DATA_SEQ)


async def walk(call: Call, first: Mapping[str, int], last: Mapping[str, int], rows: int, room: int, index: int) -> int:
    """List the inodes from `first` to `last` in the meta_seq or data_seq index, which orders them by last change."""
    if index >= len(_INDEXES):
        raise Refused(f"there is no index {index}")
    start = IndexedInode(first["seq"], first["ino"])
    end = IndexedInode(last["seq"], last["ino"])
    await _sync_if_missed(call)
    await call.commit_logs(raises_stable_seq=True)  # a log that cannot be replayed holds back the stable seq
    # Get the stable seq before fetching the roots, so that the roots contain every entry up to that seq.
    end = min(end, IndexedInode(await call.last_seq(), NUMBER_MAX))
    query = partial(walk_inodes, index=_INDEXES[index], first=start, last=end)
    found = await _committed(call, query, min(room, ENTRIES_MAX)) if start <= end else []
    return await call.put(rows, abi.WalkEntry, (entry._asdict() for entry in found))


async def changes(call: Call, seq: int, ino: int, rows: int, room: int) -> int:
    """List inodes in meta_seq order like `walk`, but continue past the stable seq, and also report that seq."""
    await call.commit_logs()
    call.output = abi.WALK_CHANGES.build({"seq": await call.last_seq()})
    query = partial(walk_inodes, index=InodeIndexType.META_SEQ, first=IndexedInode(seq, ino))
    found = await _committed(call, query, min(room, ENTRIES_MAX))
    return await call.put(rows, abi.WalkEntry, (entry._asdict() for entry in found))


async def search(
    call: Call, first: int, last: int, name: int, rows: int, is_end: int, room: int, name_bytes: int
) -> int:
    """List the inodes numbered `first` to `last` that have a given searchable (`srch`) xattr."""
    if name_bytes > NAME_MAX:
        raise Refused("the name is too long")
    room = min(room, ENTRIES_MAX)
    if not room or last < first:
        return 0
    wanted = bytes(await call.read(name, name_bytes))

    def query(forest: Forest) -> Iterator[int]:
        return search_xattrs(forest.run, wanted, first, last, members_max=2 * ENTRIES_MAX)

    await _sync_if_missed(call)
    await _commit_all_logs(call)
    found = await _committed(call, query, room + 1)
    count = await call.put(rows, abi.InoEntry, ({"ino": ino} for ino in found[:room]))
    is_complete = count == len(found)
    await call.write(call.address + abi.IS_END_OFFSET, is_complete.to_bytes(8, "little"))
    return count


async def totals(call: Call, first: Sequence[int], rows: int, room: int) -> int:
    """List the totals of the `totl` xattrs, starting at the name `first`."""
    most = min(entries_in(rows, room, abi.TotalEntry), ENTRIES_MAX)
    await _sync_if_missed(call)
    await _commit_all_logs(call)
    found = await _committed(call, partial(read_totals, first=(first[0], first[1], first[2])), most)
    entries = ({"name": total.name, "total": total.total, "count": total.count} for total in found)
    return await call.put(rows, abi.TotalEntry, entries)


async def xattr_index(call: Call, first: Mapping[str, int], last: Mapping[str, int], rows: int, room: int) -> int:
    """List the entries of the `indx` xattr index from `first` to `last`."""
    start = IndxEntry(first["major"], first["minor"], first["ino"], 0)
    end = IndxEntry(last["major"], last["minor"], last["ino"], NUMBER_MAX)
    if start > end:
        raise Refused("the first position is after the last")
    await _sync_if_missed(call)
    await _commit_all_logs(call)
    found = await _committed(call, partial(read_xattr_index, first=start, last=end), min(room, ENTRIES_MAX))
    return await call.put(rows, abi.IndexEntry, (dict(zip(("major", "minor", "ino"), row)) for row in found))


async def inject_total(call: Call, name: Sequence[int], total: int, count: int) -> int:
    """Adjust a `totl` total directly, without setting an xattr.  This ioctl exists for tests."""
    await call.writable().run(WriteBatch.add_total, (name[0], name[1], name[2]), total, count)
    return 0


async def _sync_if_missed(call: Call) -> None:
    """Commit this node's changes if the kernel does not forward sync(2) to us.

    Programs call sync(2) before they query an index, and expect it to commit their changes.
    """
    if call.mount.runner is not None and not call.mount.is_synced:
        await call.mount.runner.client.sync()


async def _commit_all_logs(call: Call) -> None:
    if not await call.commit_logs():
        raise ScoutfsError(
            "an intent log cannot be replayed, so the result would lack changes: run 'scoutfs status'", errno.EIO
        )


async def _committed[Row](call: Call, query: Callable[[Forest], Iterator[Row]], count: int) -> list[Row]:
    """Run `query` on the latest committed trees, and return its first `count` results."""
    reader = call.mount.reader
    await reader.latest()
    return await reader.ask_in_thread(lambda: list(islice(query(reader.files.forest), count)))
