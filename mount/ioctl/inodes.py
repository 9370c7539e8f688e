"""Ioctls that read an inode's items: its fields, extents, hidden xattrs and paths (spec 06 §6.1)."""

from functools import partial
from itertools import islice

from scoutfs.files.acl import Access
from scoutfs.files.caller import Capability
from scoutfs.files.data.extents import fiemap
from scoutfs.files.errors import NameTooLong, NotFound, Refused, TooManyLinks, WrongType
from scoutfs.files.items import Items, key_fields, key_of
from scoutfs.files.namespace.directory import d_type
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.store import inode_request
from scoutfs.files.xattr.reading import XattrName
from scoutfs.format import ioctl as abi
from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.keys import Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.callers.ioctl_worker import SHARED_SIZE
from scoutfs.mount.handlers.scans import scan_xattrs
from scoutfs.mount.ioctl.call import ROWS_MAX, Call, entries_in

PARENTS_MAX = 4096
"""Maximum number of parent directories to follow when building a path.  No valid path is that deep."""


async def whole_inode(call: Call, ino: int, rows: int) -> int:
    """Copy an inode item to the caller, and return its size.

    Like open_by_handle_at(2), this requires CAP_DAC_READ_SEARCH for any inode other than the open file.
    """
    if ino != call.ino:
        call.thread.need(Capability.DAC_READ_SEARCH)
    inode = await call.inode_with_version(ino)
    item = inode.encode(call.volume.fmt_vers)
    await call.write(rows, item)
    return len(item)


async def extents(call: Call, block: int, rows: int, room: int) -> int:
    """List a file's extents starting at `block`, like FS_IOC_FIEMAP."""
    if not (await call.inode(call.ino)).is_regular:
        raise WrongType(f"inode {call.ino} is not a regular file")
    total = call.volume.data.size // SMALL_BLOCK_SIZE
    most = min(room, ROWS_MAX)
    found = await call.ask(call.ino, lambda items: list(islice(fiemap(items, call.ino, total, block), most)))
    return await call.put(rows, abi.ExtentEntry, (extent._asdict() for extent in found))


async def hidden_xattrs(call: Call, id: int, rows: int, room: int, hash: int) -> int:
    """List the names of xattrs that listxattr(2) omits."""
    await call.inode(call.ino, Access.READ)
    names = bytearray()

    def take(xattr: XattrName) -> bool:
        nonlocal hash, id
        if xattr.hidden:
            if len(names) + len(xattr.name) >= min(room, SHARED_SIZE):
                return False
            names.extend(xattr.name + b"\0")
        hash, id = xattr.hash, xattr.id + 1
        return True

    await scan_xattrs(partial(call.ask, call.ino), call.ino, take, (hash, id))
    await call.write(rows, bytes(names))
    call.output = abi.LISTXATTR_HIDDEN.build({"id": id, "rows": rows, "room": room, "hash": hash})
    return len(names)


async def ino_path(call: Call, ino: int, dir_ino: int, pos: int, rows: int, room: int) -> int:
    """Copy an inode's next path to the caller, starting at the link (`dir_ino`, `pos`).

    The path is relative to the root of the volume and has no leading slash.
    """
    chain: list[Link] = await call.ask(ino, _links, ino, dir_ino, pos, 1)
    if not chain:
        raise NotFound("there is no further path")
    while (above := chain[-1].dir_ino) != ROOT_INO:
        parents = await call.ask(above, _links, above, 0, 0, 1)
        if not parents or len(chain) > PARENTS_MAX:
            raise TooManyLinks(f"the parents of directory {above} do not lead to the root")
        chain += parents
    path = b"/".join(link.name for link in reversed(chain)) + b"\0"
    if abi.PathHead.sizeof() + len(path) > room:
        raise NameTooLong("the buffer is too small for the path")
    await call.write(rows, abi.PathHead.build(chain[0]._asdict() | {"path_bytes": len(path)}) + path)
    return 0


async def referring_entries(call: Call, ino: int, dir_ino: int, pos: int, rows: int, room: int) -> int:
    """List the directory entries that refer to an inode, starting at the link (`dir_ino`, `pos`)."""
    most = min(room // (2 * abi.LINK_ALIGNMENT), ROWS_MAX)
    # Fetch one extra link, to find out whether the last one returned is the inode's final link.
    found: list[Link] = await call.ask(ino, _links, ino, dir_ino, pos, most + 1)
    entries = b""
    count = 0
    for link in found[:most]:
        unpadded = abi.LinkHead.sizeof() + len(link.name) + 1
        size = unpadded + (-unpadded % abi.LINK_ALIGNMENT)
        if len(entries) + size > room:
            break
        count += 1
        head = link._asdict() | {"type": d_type(link.type), "is_last": count == len(found)}
        head |= {"entry_bytes": size, "name_bytes": len(link.name)}
        entries += (abi.LinkHead.build(head) + link.name).ljust(size, b"\0")
    if found and not count:
        raise Refused("the buffer is too small for the first entry")
    await call.write(rows, entries)
    return count


async def allocated_inos(call: Call, ino: int, rows: int, room: int) -> int:
    """List the allocated inode numbers from `ino` to the end of its inode group."""
    most = entries_in(rows, room, abi.InoEntry)
    found = await call.ask(ino, _allocated, ino)
    return await call.put(rows, abi.InoEntry, ({"ino": ino} for ino in found[:most]))


def _links(items: Items, ino: int, dir_ino: int, pos: int, most: int) -> list[Link]:
    return list(islice(links(items, ino, dir_ino, pos), most))


def _allocated(items: Items, ino: int) -> list[int]:
    group = ino // LOCK_GROUP
    last_key = inode_request(group).end
    end = (group + 1) * LOCK_GROUP
    inos = []
    while ino < end:
        found = items.next(key_of(Zone.FS, ino, 0, 0, 0, 0), last_key)
        if found is None:
            break
        inos.append(key_fields(found[0])[1])
        ino = inos[-1] + 1
    return inos
