"""Ioctls that act on the whole volume: free space, resizing, sync, trim and quota rules (spec 06 §6.1, §9)."""

import errno
from dataclasses import asdict
from itertools import islice

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import BadRange, Refused, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import key_fields
from scoutfs.files.quota import add_rule, delete_rule
from scoutfs.files.quota_rules import decode_rule, rule_items
from scoutfs.files.store import QUOTA_READ_LOCK
from scoutfs.format import ioctl as abi
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.mount.handlers.lost_changes import VOLUME
from scoutfs.mount.ioctl.call import ROWS_MAX, Call


async def statfs_more(call: Call) -> int:
    """Report the fsid, this node's rid, the latest committed seq and the size of the volume."""
    await call.commit_logs(raises_stable_seq=True)
    found = {"fsid": call.volume.fsid, "rid": call.mount.rid, "committed_seq": await call.last_seq()}
    found |= asdict(await call.mount.cluster.statfs())
    call.output = abi.STATFS_MORE.build(found | {"reserved": abi.RESERVED_META_BLOCKS})
    return 0


async def space(call: Call) -> int:
    """Report the volume's total and free block counts, and its number of inodes."""
    call.output = abi.GET_SPACE.build(asdict(await call.mount.free_space()))
    return 0


async def alloc_detail(call: Call, rows: int, room: int) -> int:
    """Report the free block counts, as if each device had a single allocator."""
    free = await call.mount.cluster.statfs()
    entries = [
        {"id": 0, "blocks": free.free_meta_blocks, "flags": abi.ALLOC_META | abi.ALLOC_AVAIL},
        {"id": 0, "blocks": free.free_data_blocks, "flags": abi.ALLOC_AVAIL},
    ]
    if room < len(entries):
        raise BadRange("the buffer is too small")
    return await call.put(rows, abi.AllocEntry, entries)


async def resize(call: Call, meta_blocks: int, data_blocks: int) -> int:
    """Grow the volume to the given numbers of 64 KiB metadata blocks and 4 KiB data blocks.  0 means no change."""
    call.writable()
    wanted = {"new_total_meta_blocks": meta_blocks, "new_total_data_blocks": data_blocks}
    try:
        await call.mount.cluster.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(wanted))
    except ScoutfsError as error:
        if error.errno != errno.EINVAL:
            raise
        text = "the server refused the size: a volume cannot shrink, and cannot exceed its devices"
        text += " as the leader's host sees them: rescan them there"
        raise Refused(f"{text}; on one device, the metadata cannot grow" if meta_blocks else text) from error
    return 0


async def grow(call: Call) -> int:
    """Grow the volume to the full size of its devices, as this host sees them."""
    client = call.writable().client
    return await resize(call, client.total_meta_blocks, client.total_data_blocks)


async def sync(call: Call) -> int:
    """Commit this node's changes.  Like syncfs(2), fail if earlier changes were lost when the node was fenced."""
    await call.runner().access_times.flush()
    await commit(call)
    await call.runner().report_loss(VOLUME, call.thread.tid, is_ioctl=True)
    return 0


async def commit(call: Call) -> int:
    """Finish this node's pending deletions, commit its changes, and start a new transaction.

    An old transaction that stays open, even an empty one, holds back the index listings of all nodes.
    """
    client = call.runner().client
    await client.finish_deletions()
    await client.commit()
    return 0


async def trim(call: Call, start: int, length: int, minimum: int) -> int:
    """Discard the free extents of at least `minimum` bytes in a byte range of the data device (FITRIM)."""
    client = call.writable().client
    if length < BLOCK_SIZE or start // BLOCK_SIZE >= client.total_data_blocks:
        raise Refused(f"{length} bytes at {start} contain no block of the data device")
    first_block = (start + BLOCK_SIZE - 1) // BLOCK_SIZE
    end_block = (start + length) // BLOCK_SIZE
    minimum_blocks = (minimum + BLOCK_SIZE - 1) // BLOCK_SIZE
    blocks = await client.trim(first_block, end_block, minimum_blocks)
    call.output = abi.FITRIM.build({"start": start, "length": blocks * BLOCK_SIZE, "minimum": minimum})
    return 0


async def quota_rules(call: Call, hash: int, number: int, rows: int, room: int) -> int:
    """List the quota rules, starting at the position (`hash`, `number`)."""
    if call.volume.fmt_vers < 2 and room:
        raise Unsupported("volumes of format version 1 have no quota rules")
    first = (hash, number)
    most = min(room, ROWS_MAX)
    found = await call.ask_under(QUOTA_READ_LOCK, lambda items: list(islice(rule_items(items, first), most)))
    if found:
        await call.write(rows, b"".join(value for _, value, _ in found))
        last_key, _, _ = found[-1]
        hash, number = key_fields(last_key)[3:5]
        call.output = abi.GET_QUOTA_RULES.build({"hash": hash, "number": number + 1, "rows": rows, "room": room})
    return len(found)


async def quota_version(call: Call) -> int:
    """Report the version of the quota rules, which lets a program keep its copy of them (spec 06 §11.3)."""
    version = 0
    if call.volume.fmt_vers >= 2 and call.mount.runner is not None:
        quotas = call.mount.runner.client.quotas
        version = await call.ask_under(QUOTA_READ_LOCK, lambda _: quotas.version())
    call.output = abi.GET_QUOTA_VERSION.build({"version": version})
    return 0


async def add_quota_rule(call: Call, rule: bytes) -> int:
    """Add a quota rule."""
    await call.writable().run(add_rule, decode_rule(rule), call.thread.caller)
    return 0


async def delete_quota_rule(call: Call, rule: bytes) -> int:
    """Delete a quota rule."""
    await call.writable().run(delete_rule, decode_rule(rule), call.thread.caller)
    return 0
