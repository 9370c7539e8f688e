"""Requests for the whole volume: free space, size, sync, trim, quota rules (spec 06 §6.1, §9)."""

from __future__ import annotations

import errno
from dataclasses import asdict
from itertools import islice

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import BadRange, Refused, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import decode_rule, encode_rule, placed_rules
from scoutfs.files.store import QUOTA_READ_LOCK
from scoutfs.format import ioctl as abi
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.mount.ioctl.call import ROWS_MAX, Call
from scoutfs.mount.readwrite.lost_changes import VOLUME


async def statfs_more(call: Call) -> int:
    """Return the identity of the mount, the latest committed transaction, and the size of the volume."""
    found = {"fsid": call.volume.fsid, "rid": call.mount.rid, "committed_seq": await call.last_seq()}
    found |= asdict(await call.mount.cluster.statfs())
    call.output = abi.STATFS_MORE.build(found | {"reserved": abi.RESERVED_META_BLOCKS})
    return 0


async def space(call: Call) -> int:
    """Return the block counts and the number of inodes."""
    call.output = abi.GET_SPACE.build(asdict(await call.mount.cluster.statfs()))
    return 0


async def alloc_detail(call: Call, rows: int, room: int) -> int:
    """List the free blocks, as if each device had one allocator."""
    free = await call.mount.cluster.statfs()
    entries = [
        {"id": 0, "blocks": free.free_meta_blocks, "flags": abi.ALLOC_META | abi.ALLOC_AVAIL},
        {"id": 0, "blocks": free.free_data_blocks, "flags": abi.ALLOC_AVAIL},
    ]
    if room < len(entries):
        raise BadRange("the buffer is too small")
    return await call.put(rows, abi.AllocEntry, entries)


async def resize(call: Call, meta_blocks: int, data_blocks: int) -> int:
    """Enlarge the volume to a number of 64 KiB metadata blocks and 4 KiB data blocks; 0 means no change."""
    call.writable()
    wanted = {"new_total_meta_blocks": meta_blocks, "new_total_data_blocks": data_blocks}
    try:
        await call.mount.cluster.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(wanted))
    except ScoutfsError as error:
        if error.errno != errno.EINVAL:
            raise
        text = "the server refused the size: a volume cannot shrink, and cannot exceed its devices"
        raise Refused(f"{text} as the leader's host sees them: rescan them there") from error
    return 0


async def grow(call: Call) -> int:
    """Enlarge the volume to all blocks that its devices have on this host."""
    client = call.writable().client
    return await resize(call, client.total_meta_blocks, client.total_data_blocks)


async def sync(call: Call) -> int:
    """Commit, and fail as syncfs(2) does if a fence has discarded changes."""
    await commit(call)
    await call.writable().report_loss(VOLUME, call.thread.tid)
    return 0


async def commit(call: Call) -> int:
    """Commit all changes of this mount, and those that the indexes of other mounts wait for."""
    client = call.writable().client
    await client.finish_deletions()
    await client.commit()
    return 0


async def trim(call: Call, start: int, length: int, minimum: int) -> int:
    """Discard the free blocks in a range of the data device, in free extents of at least `minimum` bytes."""
    client = call.writable().client
    if length < BLOCK_SIZE or start // BLOCK_SIZE >= client.total_data_blocks:
        raise Refused(f"{length} bytes at {start} contain no block of the data device")
    blocks = await client.trim(-(-start // BLOCK_SIZE), (start + length) // BLOCK_SIZE, -(-minimum // BLOCK_SIZE))
    call.output = abi.FITRIM.build({"start": start, "length": blocks * BLOCK_SIZE, "minimum": minimum})
    return 0


async def quota_rules(call: Call, hash: int, number: int, rows: int, room: int) -> int:
    """List the quota rules from a position on."""
    if call.volume.fmt_vers < 2 and room:
        raise Unsupported("volumes of format version 1 have no quota rules")
    first, most = (hash, number), min(room, ROWS_MAX)
    if found := await call.ask_under(QUOTA_READ_LOCK, lambda items: list(islice(placed_rules(items, first), most))):
        await call.write(rows, b"".join(encode_rule(rule) for _, rule in found))
        hash, number = found[-1][0]
        call.output = abi.GET_QUOTA_RULES.build({"hash": hash, "number": number + 1, "rows": rows, "room": room})
    return len(found)


async def add_quota_rule(call: Call, rule: bytes) -> int:
    """Add a quota rule."""
    await call.writable().run(add_rule, decode_rule(rule), call.thread.caller)
    return 0


async def delete_quota_rule(call: Call, rule: bytes) -> int:
    """Delete a quota rule."""
    await call.writable().run(delete_rule, decode_rule(rule), call.thread.caller)
    return 0
