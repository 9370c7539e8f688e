"""Attributes beyond stat(2) and setattr(2) (spec 06 §6.1, §10)."""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.caller import Capability
from scoutfs.files.errors import NotPermitted, Refused, Unsupported
from scoutfs.format import ioctl as abi
from scoutfs.mount.ioctl.call import Call, check_flags

TIME_MAX = (1 << 63) - 1
"""Largest time, in nanoseconds since the epoch."""


async def stat_more(call: Call) -> int:
    """Return the versions and block counts of a file."""
    call.output = abi.STAT_MORE.argument.build(abi.attribute_fields(await _attributes(call, tells_version=True)))
    return 0


async def get(call: Call, mask: int, flags: int, **values: int) -> int:
    """Return the attributes that `mask` selects."""
    if names := _selected(mask, flags, values):
        if call.volume.fmt_vers < 2 and names.keys() & {"retention", "project_id"}:
            raise Unsupported("volumes of format version 1 have neither retention nor projects")
        found = await _attributes(call, tells_version="data_version" in names)
        argument = abi.GET_ATTR_X.build(abi.attribute_fields({name: found[name] for name in names}) | {"flags": flags})
        await call.write(call.address, argument[: max(abi.ATTRIBUTE_ENDS[name] for name in names)])
    return 0


async def change(call: Call, mask: int, flags: int, **values: int) -> int:
    """Change the attributes that `mask` selects; those that only the filesystem sets are ignored."""
    runner = call.writable()
    if not call.may_write:
        # if the descriptor is out of reach: an administrator could make a bind mount writable anyway
        with suppress(NotPermitted):
            await call.thread.need_writable_mount()
    call.thread.need(Capability.SYS_ADMIN)
    if not (given := _selected(mask, flags, values)):
        return 0
    new = NewAttrX(**{name: given[name] for name in NewAttrX._fields if name in given}, size_offline=bool(flags))
    if max(new.ctime or 0, new.crtime or 0) > TIME_MAX:
        raise Refused("a time is before 1970 or after 2262")
    if new.retention:
        # dirty pages of a mapping could not be written back after retention is set
        await runner.cache.pages.drop(call.ino)
    await runner.run(set_attr_x, call.ino, new, call.thread.caller)
    runner.cache.changed(call.ino)
    if new.size:
        await runner.cache.growth.resized(call.ino)
    return 0


async def setattr_more(call: Call, flags: int, **values: int) -> int:
    """Set the times, size and data version of an archived file."""
    if not call.may_write:
        raise ScoutfsError("the file is not open for writing", errno.EBADF)
    check_flags(flags, 1)
    names = ["ctime", "crtime", "size", *(["data_version"] if values["data_version"] else [])]
    return await change(call, abi.attribute_mask(names), flags, **values)


async def _attributes(call: Call, *, tells_version: bool) -> dict[str, int]:
    inode = await (call.inode_with_version if tells_version else call.inode)(call.ino)
    return {name: getattr(inode, "proj" if name == "project_id" else name) for name in abi.ATTRIBUTE_ENDS}


def _selected(mask: int, flags: int, values: dict[str, int]) -> dict[str, Any]:
    """Return the attributes that an argument selects.  Raises Refused for unknown bits."""
    if mask:
        check_flags(mask, abi.attribute_mask(abi.ATTRIBUTE_ENDS))
        check_flags(flags, 1)
    return abi.masked_attributes({"mask": mask, **values})
