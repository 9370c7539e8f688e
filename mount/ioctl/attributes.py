"""Ioctls that get and set the inode attributes which stat(2) does not cover (spec 06 §6.1, §10)."""

import errno
from contextlib import suppress
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.caller import ROOT, Capability
from scoutfs.files.errors import NotPermitted, Refused, Unsupported
from scoutfs.format import ioctl as abi
from scoutfs.mount.ioctl.call import Call, check_flags

TIME_MAX = (1 << 63) - 1
"""The latest timestamp that can be set, in nanoseconds since the epoch."""


async def stat_more(call: Call) -> int:
    """Return a file's sequence numbers, data version and block counts to the caller."""
    attributes = await _attributes(call, includes_version=True)
    call.output = abi.STAT_MORE.argument.build(abi.attribute_fields(attributes))
    return 0


async def get(call: Call, mask: int, flags: int, **values: int) -> int:
    """Return the inode attributes selected by `mask` to the caller."""
    names = _selected(mask, flags, values)
    if not names:
        return 0
    if call.volume.fmt_vers < 2 and names.keys() & {"retention", "project_id"}:
        raise Unsupported("volumes of format version 1 have neither retention nor projects")
    found = await _attributes(call, includes_version="data_version" in names)
    fields = abi.attribute_fields({name: found[name] for name in names})
    argument = abi.GET_ATTR_X.build(fields | {"flags": flags})
    length = max(abi.ATTRIBUTE_ENDS[name] for name in names)
    await call.write(call.address, argument[:length])
    return 0


async def change(call: Call, mask: int, flags: int, **values: int) -> int:
    """Set the inode attributes selected by `mask`.  Attributes that only the filesystem may set are ignored.

    A call by inode number in an envelope gets the new inode item in the buffer, and its size as the result.
    """
    runner = call.writable()
    if not call.may_write:
        # Skip the check if we cannot inspect the descriptor: an administrator could make a bind mount writable anyway.
        with suppress(NotPermitted):
            await call.thread.need_writable_mount()
    if not call.is_by_number:  # otherwise it has been checked
        call.thread.need(Capability.SYS_ADMIN)
    given = _selected(mask, flags, values)
    if not given:
        return 0
    new = NewAttrX(**{name: given[name] for name in NewAttrX._fields if name in given}, size_offline=bool(flags))
    if max(new.ctime or 0, new.crtime or 0) > TIME_MAX:
        raise Refused("a time is before 1970 or after 2262")
    if new.retention:
        # Write back any dirty mapped pages now, because retention makes the file immutable.
        await runner.cache.pages.drop(call.ino)
    inode = await runner.run(set_attr_x, call.ino, new, ROOT)
    runner.cache.changed(call.ino)
    if new.size:
        await runner.cache.growth.resized(call.ino)
    if new.crtime is not None:
        await runner.cache.birth_times.refresh(call.ino)
    if not (call.is_by_number and call.envelope):
        return 0
    item = inode.encode(call.volume.fmt_vers)
    await call.write(abi.BUFFER_AT, item)
    return len(item)


async def setattr_more(call: Call, flags: int, **values: int) -> int:
    """Set the times, size and data version of an archived file."""
    if not call.may_write:
        raise ScoutfsError("the file is not open for writing", errno.EBADF)
    check_flags(flags, 1)
    names = ["ctime", "crtime", "size"]
    if values["data_version"]:
        names.append("data_version")
    return await change(call, abi.attribute_mask(names), flags, **values)


async def _attributes(call: Call, *, includes_version: bool) -> dict[str, int]:
    read_inode = call.inode_with_version if includes_version else call.inode
    inode = await read_inode(call.ino)
    return {name: getattr(inode, "proj" if name == "project_id" else name) for name in abi.ATTRIBUTE_ENDS}


def _selected(mask: int, flags: int, values: dict[str, int]) -> dict[str, Any]:
    """Return {name: value} for the attributes selected by `mask`.  Raises Refused for unknown mask or flag bits."""
    if mask:
        check_flags(mask, abi.attribute_mask(abi.ATTRIBUTE_ENDS))
        check_flags(flags, 1)
    return abi.masked_attributes({"mask": mask, **values})
