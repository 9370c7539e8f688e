"""Requests answered from the items of an inode: hidden xattrs, names, allocated inode numbers (spec 06 §6.1)."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from scoutfs.files.acl import Access
from scoutfs.files.caller import Capability
from scoutfs.files.data.extents import Mapping, fiemap
from scoutfs.files.errors import TooManyLinks, WrongType
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import NUMBER_MAX, Items, key_fields, key_of
from scoutfs.files.namespace.directory import d_type
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.store import inode_request
from scoutfs.files.xattr.reading import list_xattrs
from scoutfs.format.keys import Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.ioctl.framing import name_text
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.ioctl.call import PARENTS_MAX, Answer, Call

ROWS_AT_ONCE = 1000
"""Maximum number of rows in one reply."""
PATHS_AT_ONCE = 10
"""Maximum number of paths in one reply: deep directories make them long."""


async def hidden_xattrs(call: Call) -> Answer:
    """List the names of xattrs that listxattr(2) omits."""
    ino = call.number("ino")
    await call.inode(ino, Access.READ)
    names, _ = await call.ask(ino, hidden_names, ino, (0, 0), NUMBER_MAX)
    return await _in_parts(call, "names", [name_text(name) for name in names])


async def referring_entries(call: Call) -> Answer:
    """List the directory entries of an inode."""
    call.need_administrator(Capability.DAC_READ_SEARCH)
    ino = call.number("ino")
    found = await _asked_links(call, ino)
    rows = [
        {"dir_ino": link.dir_ino, "pos": link.pos, "type": d_type(link.type), "name": name_text(link.name)}
        for link in found
    ]
    return await _in_parts(call, "entries", rows)


async def stat(call: Call) -> Answer:
    """Return all fields of an inode item."""
    return {"inode": (await call.inode(call.number("ino"))).frozen()._asdict()}


async def paths(call: Call) -> Answer:
    """List the paths of an inode from the root, without a leading slash."""
    call.need_administrator(Capability.DAC_READ_SEARCH)
    ino = call.number("ino")
    await call.inode(ino)
    rows = []
    found = await _asked_links(call, ino)
    for link in found:
        names = [link.name]
        above, depth = link.dir_ino, 0
        while above != ROOT_INO:
            parents: list[Link] = await call.ask(above, _links, above, 0, 0, 1)
            depth += 1
            if not parents or depth > PARENTS_MAX:
                raise TooManyLinks(f"the parents of directory {above} do not lead to the root")
            names.append(parents[0].name)
            above = parents[0].dir_ino
        rows.append({"path": name_text(b"/".join(reversed(names))), "dir_ino": link.dir_ino, "pos": link.pos})
    return await _in_parts(call, "paths", rows, PATHS_AT_ONCE)


async def extents(call: Call) -> Answer:
    """List the extents of a file in bytes, as FS_IOC_FIEMAP does."""
    ino, first = call.number("ino"), 0
    if not (await call.inode(ino, Access.READ)).is_regular:
        raise WrongType(f"inode {ino} is not a regular file")
    while True:
        found: list[Mapping] = await call.ask(ino, _mappings, ino, call.client.total_data_blocks, first)
        if len(found) <= ROWS_AT_ONCE:
            return {"extents": found}
        last = found[-2]
        await call.more({"extents": found[:-1]})
        first = (last.logical + last.length) // BLOCK_SIZE


async def allocated_inos(call: Call) -> Answer:
    """List the inodes that exist from `ino` on, up to the end of its lock."""
    call.need_administrator()
    ino = call.number("ino")
    return {"inos": await call.ask(ino, _allocated, ino)}


def hidden_names(items: Items, ino: int, position: tuple[int, int], room: int) -> tuple[list[bytes], tuple[int, int]]:
    """Return the hidden names from a hash and id on that fit `room` bytes with a zero byte each, and where to go on."""
    names = []
    for xattr in list_xattrs(items, ino, *position):
        if xattr.hidden:
            if (room := room - len(xattr.name) - 1) < 0:
                break
            names.append(xattr.name)
        position = xattr.hash, xattr.id + 1
    return names, position


async def _in_parts(call: Call, name: str, rows: Sequence[Any], count: int = 0) -> Answer:
    at, count = 0, count or ROWS_AT_ONCE
    while len(rows) - at > count:
        await call.more({name: rows[at : at + count]})
        at += count
    return {name: rows[at:]}


async def _asked_links(call: Call, ino: int) -> list[Link]:
    """Return the links of an inode from the arguments `dir_ino` and `pos` on; all of them, or the first `most`."""
    most = call.number("most", sys.maxsize, most=sys.maxsize)
    return list(await call.ask(ino, _links, ino, call.number("dir_ino", 0), call.number("pos", 0), most))


def _links(items: Items, ino: int, dir_ino: int, pos: int, most: int) -> list[Link]:
    return list(islice(links(items, ino, dir_ino, pos), most))


def _mappings(items: Items, ino: int, total_data_blocks: int, first: int) -> list[Mapping]:
    """Return the extents of one reply, and one more if there is one."""
    return list(islice(fiemap(items, ino, total_data_blocks, first), ROWS_AT_ONCE + 1))


def _allocated(items: Items, ino: int) -> list[int]:
    return list(_iterate_allocated(items, ino))


def _iterate_allocated(items: Items, ino: int) -> Iterator[int]:
    last = inode_request(ino // LOCK_GROUP).end
    end = (ino // LOCK_GROUP + 1) * LOCK_GROUP
    while ino < end and (found := items.next(key_of(Zone.FS, ino, 0, 0, 0, 0), last)) is not None:
        ino = key_fields(found[0])[1]
        yield ino
        ino += 1
