"""The 25 requests of ioctl(2): their checks in the original's order, and their buffers (spec 06 §6).

Each function gets the call and the fields of its argument, and returns the result.  The work is done by the handlers of
the socket, or by queries of the committed trees.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import Access
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Capability
from scoutfs.files.data.archive import check_stage
from scoutfs.files.errors import BadRange, NameTooLong, NotFound, NotPermitted, Refused, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import NUMBER_MAX
from scoutfs.files.quota_rules import decode_rule, encode_rule, rule_text
from scoutfs.files.xattr.indexes import IndexedInode, read_totals, read_xattr_index, walk_inodes
from scoutfs.files.xattr.search import search_xattrs
from scoutfs.format import ioctl as abi
from scoutfs.format.keys import InodeIndexType
from scoutfs.format.quota import QuotaRule
from scoutfs.format.xattr import NAME_MAX, IndxEntry
from scoutfs.ioctl.framing import PAYLOAD_MAX, name_bytes
from scoutfs.metadata.forest import Forest
from scoutfs.mount.fuse.handlers import Ioctl, OpenedFile
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.credentials import NO_CAPABILITIES
from scoutfs.mount.ioctl import archive, attributes, inodes, quotas, volume
from scoutfs.mount.ioctl.call import Answer, Call
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.ioctl.native import Mount, NativeCall

ENTRIES_MAX = 8192
"""Maximum number of entries in one result of a query of the whole volume; programs go on until there is none."""

_NOT_FOR_STAGING = os.O_APPEND | os.O_DIRECT | os.O_DSYNC
_INDEXES = (InodeIndexType.META_SEQ, InodeIndexType.DATA_SEQ)

_Fields = dict[str, Any]


class _Row(NamedTuple):
    """Request with its function, and what is checked before: a descriptor for reading, then a capability."""

    ioctl: abi.Ioctl
    serve: Callable[[NativeCall, _Fields], Awaitable[int]]
    capability: Capability = NO_CAPABILITIES
    reads: bool = False


def handlers(mount: Mount, callers: Callers) -> dict[int, Ioctl]:
    """Return the handlers for the dispatcher, by request number."""
    admin, search = Capability.SYS_ADMIN, Capability.DAC_READ_SEARCH
    rows = (
        _Row(abi.WALK_INODES, _walk_inodes),
        _Row(abi.INO_PATH, _ino_path, search),
        _Row(abi.RELEASE, _release),
        _Row(abi.STAGE, _stage),
        _Row(abi.STAT_MORE, _stat_more),
        _Row(abi.DATA_WAITING, _data_waiting),
        _Row(abi.SETATTR_MORE, _setattr_more),
        _Row(abi.LISTXATTR_HIDDEN, _listxattr_hidden),
        _Row(abi.SEARCH_XATTRS, _search_xattrs, admin, reads=True),
        _Row(abi.STATFS_MORE, _statfs_more),
        _Row(abi.DATA_WAIT_ERR, _data_wait_err, admin),
        _Row(abi.ALLOC_DETAIL, _alloc_detail),
        _Row(abi.MOVE_BLOCKS, _move_blocks),
        _Row(abi.RESIZE_DEVICES, _resize_devices, admin, reads=True),
        _Row(abi.READ_XATTR_TOTALS, _read_xattr_totals, admin, reads=True),
        _Row(abi.GET_ALLOCATED_INOS, _get_allocated_inos, admin, reads=True),
        _Row(abi.GET_REFERRING_ENTRIES, _get_referring_entries, search),
        _Row(abi.GET_ATTR_X, _get_attr_x),
        _Row(abi.SET_ATTR_X, _set_attr_x),
        _Row(abi.GET_QUOTA_RULES, _get_quota_rules, admin),
        _Row(abi.ADD_QUOTA_RULE, partial(_change_rule, quotas.add), admin),
        _Row(abi.DEL_QUOTA_RULE, partial(_change_rule, quotas.delete), admin),
        _Row(abi.READ_XATTR_INDEX, _read_xattr_index, admin),
        _Row(abi.PUNCH_OFFLINE, _punch_offline),
        _Row(abi.INJECT_TOTL_DELTA, _inject_totl_delta, admin),
    )
    return {row.ioctl.number: partial(_answer, mount, callers, row) for row in rows}


async def _answer(
    mount: Mount, callers: Callers, row: _Row, file: OpenedFile | None, address: int, argument: bytes, request: Request
) -> tuple[int, bytes]:
    async with callers.calling(request) as thread:
        # directories, and files of a read-only mount, are open for reading
        call = NativeCall(mount, thread, request.ino, getattr(file, "flags", os.O_RDONLY), address)
        if row.reads and not call.may_read:
            raise ScoutfsError("the file is not open for reading", errno.EBADF)
        if row.capability:
            _need(call, row.capability)
        if row.ioctl in (abi.GET_QUOTA_RULES, abi.READ_XATTR_INDEX):
            # their numbers say that they have no input
            argument = bytes(await thread.read(address, row.ioctl.argument.sizeof()))
        return await row.serve(call, dict(row.ioctl.argument.parse(argument)) if argument else {}), call.output


def _need(call: NativeCall, capability: Capability) -> None:
    if not call.caller.capabilities & capability:
        raise NotPermitted(f"this request needs CAP_{capability.name}")


def _check_flags(flags: int, known: int) -> None:
    if flags & ~known:
        raise Refused(f"unknown flags {flags:#x}")


def _entries_in(fields: _Fields, entry_size: int) -> int:
    """Return the number of entries for which an aligned buffer has room, at least one.  Raises Refused."""
    if fields["rows"] % 8 or fields["room"] < entry_size:
        raise Refused("the buffer is too small, or not aligned")
    return int(fields["room"]) // entry_size


# -- data of files -----------------------------------------------------------------------------------------------------


async def _release(call: NativeCall, fields: _Fields) -> int:
    if fields["length"]:
        await call.need_writable(errno.EINVAL)
        call.checks_permissions = False
        await call.run(archive.release, fields)
    return 0


async def _stage(call: NativeCall, fields: _Fields) -> int:
    offset, length = fields["offset"], int(fields["length"])
    if length < 0 or offset % BLOCK_SIZE:
        raise Refused(f"{length} bytes from {offset} on are not whole blocks")
    if length:
        await call.need_writable(errno.EINVAL)
        call.checks_permissions = False
    if length > PAYLOAD_MAX:
        # before the first piece changes anything
        check_stage(await call.inode(call.ino), offset, length, fields["data_version"])
    for at in range(0, length, PAYLOAD_MAX):
        if at:
            await trio.lowlevel.checkpoint()  # lets other tasks run
        size = min(PAYLOAD_MAX, length - at)
        # only /proc shows whether a flag of open(2) was cleared since
        call.payload = await call.thread.read(fields["data"] + at, size, 0 if at else call.flags & _NOT_FOR_STAGING)
        await call.run(archive.stage, fields | {"offset": offset + at})
    return length


async def _punch_offline(call: NativeCall, fields: _Fields) -> int:
    if fields["length"]:
        await call.need_writable(errno.EINVAL)
        await call.run(archive.punch_offline, fields)
    return 0


async def _move_blocks(call: NativeCall, fields: _Fields) -> int:
    if not fields["length"]:
        return 0
    if max(fields["from_offset"], fields["offset"]) + fields["length"] - 1 > NUMBER_MAX:
        raise BadRange("a range exceeds the largest offset")
    from_ino = await call.thread.inode_of(fields["from_fd"])
    _check_flags(fields["flags"], 1)
    await call.need_writable()
    await call.run(archive.move, fields | {"from_ino": from_ino, "stage": bool(fields["flags"])})
    return 0


async def _data_waiting(call: NativeCall, fields: _Fields) -> int:
    _check_flags(fields["flags"], 0)
    found = await call.run(archive.waiting, fields | {"most": min(fields["room"], archive.WAITING_AT_ONCE)})
    return await call.put(fields["rows"], abi.WaitingEntry, found["waiting"])


async def _data_wait_err(call: NativeCall, fields: _Fields) -> int:
    return int((await call.run(archive.fail_waiting, fields))["waiters"]) if fields["count"] else 0


# -- attributes --------------------------------------------------------------------------------------------------------


async def _stat_more(call: NativeCall, fields: _Fields) -> int:
    call.output = abi.STAT_MORE.argument.build(abi.attribute_fields(await call.run(attributes.get, {})))
    return 0


async def _get_attr_x(call: NativeCall, fields: _Fields) -> int:
    if names := _attributes(fields):
        found = await call.run(attributes.get, {})
        if not found.keys() >= names.keys():
            raise Unsupported("volumes of format version 1 have neither retention nor projects")
        argument = abi.GET_ATTR_X.build(abi.attribute_fields({n: found[n] for n in names}) | {"flags": fields["flags"]})
        await call.thread.write(call.address, argument[: max(abi.ATTRIBUTE_ENDS[name] for name in names)])
    return 0


async def _set_attr_x(call: NativeCall, fields: _Fields) -> int:
    await call.need_writable()
    _need(call, Capability.SYS_ADMIN)
    if new := _attributes(fields):
        await call.run(attributes.change, new | {"size_offline": bool(fields["flags"])})
    return 0


async def _setattr_more(call: NativeCall, fields: _Fields) -> int:
    if not call.may_write:
        raise ScoutfsError("the file is not open for writing", errno.EBADF)
    _check_flags(fields["flags"], 1)
    names = ["ctime", "crtime", "size", *(["data_version"] if fields["data_version"] else [])]
    return await _set_attr_x(call, fields | {"mask": abi.attribute_fields(dict.fromkeys(names, 0))["mask"]})


def _attributes(fields: _Fields) -> _Fields:
    """Return the attributes that an argument selects.  Raises Refused for unknown bits."""
    if fields["mask"]:
        _check_flags(fields["mask"], (1 << len(abi.ATTRIBUTE_ENDS)) - 1)
        _check_flags(fields["flags"], 1)
    return abi.masked_attributes(fields)


async def _listxattr_hidden(call: NativeCall, fields: _Fields) -> int:
    await call.inode(call.ino, Access.READ)
    room, position = min(fields["room"], PAYLOAD_MAX), (fields["hash"], fields["id"])
    names, (hash, id) = await call.ask(call.ino, inodes.hidden_names, call.ino, position, room)
    await call.thread.write(fields["rows"], listed := b"".join(name + b"\0" for name in names))
    call.output = abi.LISTXATTR_HIDDEN.build(fields | {"hash": hash, "id": id})
    return len(listed)


# -- names and numbers of inodes ---------------------------------------------------------------------------------------


async def _ino_path(call: NativeCall, fields: _Fields) -> int:
    for found in (await call.run(inodes.paths, fields | {"most": 1}))["paths"]:
        path = name_bytes(found["path"]) + b"\0"
        if abi.PathHead.sizeof() + len(path) > fields["room"]:
            raise NameTooLong("the buffer is too small for the path")
        await call.thread.write(fields["rows"], abi.PathHead.build(found | {"path_bytes": len(path)}) + path)
        return 0
    raise NotFound("there is no further path")


async def _get_referring_entries(call: NativeCall, fields: _Fields) -> int:
    most = min(fields["room"] // (2 * abi.LINK_ALIGNMENT) + 1, inodes.ROWS_AT_ONCE)
    found = (await call.run(inodes.referring_entries, fields | {"most": most}))["entries"]
    entries, count = b"", 0
    # one more than is returned tells whether the last one is the last of all
    for link in found[: most - 1]:
        name = name_bytes(link["name"])
        size = -(-(abi.LinkHead.sizeof() + len(name) + 1) // abi.LINK_ALIGNMENT) * abi.LINK_ALIGNMENT
        if len(entries) + size > fields["room"]:
            break
        count += 1
        head = {"ino": fields["ino"], "entry_bytes": size, "is_last": count == len(found), "name_bytes": len(name)}
        entries += (abi.LinkHead.build(link | head) + name).ljust(size, b"\0")
    if found and not count:
        raise Refused("the buffer is too small for the first entry")
    await call.thread.write(fields["rows"], entries)
    return count


async def _get_allocated_inos(call: NativeCall, fields: _Fields) -> int:
    room = _entries_in(fields, abi.InoEntry.sizeof())
    found = (await call.run(inodes.allocated_inos, fields))["inos"]
    return await call.put(fields["rows"], abi.InoEntry, ({"ino": ino} for ino in found[:room]))


# -- indexes -----------------------------------------------------------------------------------------------------------


async def _sync_if_missed(call: NativeCall) -> None:
    """Commit the changes of this mount if sync(2) does not: programs call that before they query an index."""
    if call.mount.runner is not None and not call.mount.is_synced:
        await call.client.sync()


async def _walk_inodes(call: NativeCall, fields: _Fields) -> int:
    if fields["index"] >= len(_INDEXES):
        raise Refused(f"there is no index {fields['index']}")
    first, last = (IndexedInode(fields[end].seq, fields[end].ino) for end in ("first", "last"))
    await _sync_if_missed(call)
    # before the roots are fetched: they then have every entry up to this seq
    last = min(last, IndexedInode(await call.last_seq(), NUMBER_MAX))
    query = partial(walk_inodes, index=_INDEXES[fields["index"]], first=first, last=last)
    found = await call.committed(query, min(fields["room"], ENTRIES_MAX)) if first <= last else []
    return await call.put(fields["rows"], abi.WalkEntry, (entry._asdict() for entry in found))


async def _search_xattrs(call: NativeCall, fields: _Fields) -> int:
    if fields["name_bytes"] > NAME_MAX:
        raise Refused("the name is too long")
    room = min(fields["room"], ENTRIES_MAX)
    if not room or fields["last"] < fields["first"]:
        return 0
    name = bytes(await call.thread.read(fields["name"], fields["name_bytes"]))

    def query(forest: Forest) -> Iterator[int]:
        return search_xattrs(forest.run, name, fields["first"], fields["last"], members_max=2 * ENTRIES_MAX)

    await _sync_if_missed(call)
    found = await call.committed(query, room + 1)
    count = await call.put(fields["rows"], abi.InoEntry, ({"ino": ino} for ino in found[:room]))
    await call.thread.write(call.address + abi.IS_END_OFFSET, (count == len(found)).to_bytes(8, "little"))
    return count


async def _read_xattr_totals(call: NativeCall, fields: _Fields) -> int:
    room = min(_entries_in(fields, abi.TotalEntry.sizeof()), ENTRIES_MAX)
    await _sync_if_missed(call)
    found = await call.committed(partial(read_totals, first=tuple(fields["first"])), room)
    rows = ({"name": total.name, "total": total.total, "count": total.count} for total in found)
    return await call.put(fields["rows"], abi.TotalEntry, rows)


async def _read_xattr_index(call: NativeCall, fields: _Fields) -> int:
    first, last = (
        IndxEntry(end.major, end.minor, end.ino, id) for end, id in ((fields["first"], 0), (fields["last"], NUMBER_MAX))
    )
    if first > last:
        raise Refused("the first position is after the last")
    await _sync_if_missed(call)
    found = await call.committed(partial(read_xattr_index, first=first, last=last), min(fields["room"], ENTRIES_MAX))
    return await call.put(fields["rows"], abi.IndexEntry, (dict(zip(("major", "minor", "ino"), row)) for row in found))


async def _inject_totl_delta(call: NativeCall, fields: _Fields) -> int:
    await call.runner.run(WriteBatch.add_total, tuple(fields["name"]), fields["total"], fields["count"])
    return 0


# -- the volume --------------------------------------------------------------------------------------------------------


async def _statfs_more(call: NativeCall, fields: _Fields) -> int:
    call.output = abi.STATFS_MORE.build({**await call.run(volume.statfs, {}), "reserved": abi.RESERVED_META_BLOCKS})
    return 0


async def _alloc_detail(call: NativeCall, fields: _Fields) -> int:
    free = await call.cluster.statfs()
    rows = [
        {"id": 0, "blocks": free.free_meta_blocks, "flags": abi.ALLOC_META | abi.ALLOC_AVAIL},
        {"id": 0, "blocks": free.free_data_blocks, "flags": abi.ALLOC_AVAIL},
    ]
    if fields["room"] < len(rows):
        raise BadRange("the buffer is too small")
    return await call.put(fields["rows"], abi.AllocEntry, rows)


async def _resize_devices(call: NativeCall, fields: _Fields) -> int:
    _ = call.runner
    await call.run(volume.resize, fields)
    return 0


async def _get_quota_rules(call: NativeCall, fields: _Fields) -> int:
    found = await quotas.rules(call, (fields["hash"], fields["number"]), min(fields["room"], quotas.RULES_AT_ONCE))
    if found:
        await call.thread.write(fields["rows"], b"".join(encode_rule(rule) for _, rule in found))
        hash, number = found[-1][0]
        call.output = abi.GET_QUOTA_RULES.build(fields | {"hash": hash, "number": number + 1})
    return len(found)


async def _change_rule(handler: Callable[[Call], Awaitable[Answer]], call: NativeCall, fields: _Fields) -> int:
    await call.run(handler, {"rule": rule_text(decode_rule(QuotaRule.build(fields)))})
    return 0
