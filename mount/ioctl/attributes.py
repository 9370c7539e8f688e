"""Attributes beyond stat(2) and setattr(2) (spec 06 §6.1, §10)."""

from __future__ import annotations

from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.inode import AnyInode
from scoutfs.mount.ioctl.call import Answer, Call

TIME_MAX = (1 << 63) - 1
"""Largest time, in nanoseconds since the epoch."""


async def get(call: Call) -> Answer:
    """Return the attributes; retention and project only if the format version has them.

    Times are ns since the epoch.
    """
    return attributes_x(await call.inode(call.number("ino")), call.fmt_vers)


async def change(call: Call) -> Answer:
    """Change the attributes that are given."""
    call.need_administrator()
    ino = call.number("ino")
    new = NewAttrX(
        data_version=call.optional("data_version"),
        ctime=call.number("ctime", most=TIME_MAX) if call.has("ctime") else None,
        crtime=call.number("crtime", most=TIME_MAX) if call.has("crtime") else None,
        size=call.optional("size"),
        retention=call.flag("retention") if call.has("retention") else None,
        project_id=call.optional("project_id"),
        size_offline=call.flag("size_offline"),
    )
    if new.retention:
        # dirty pages of a mapping could not be written back after retention is set
        await call.runner.cache.pages.drop(ino)
    await call.runner.run(set_attr_x, ino, new, call.caller)
    call.runner.cache.changed(ino)
    return {}


def attributes_x(inode: AnyInode, fmt_vers: int) -> dict[str, int | bool]:
    """Return the attributes in the order of the original."""
    found: dict[str, int | bool] = {
        "meta_seq": inode.meta_seq,
        "data_seq": inode.data_seq,
        "data_version": inode.data_version,
        "online_blocks": inode.online_blocks,
        "offline_blocks": inode.offline_blocks,
        "ctime": inode.ctime,
        "crtime": inode.crtime,
        "size": inode.size,
    }
    if fmt_vers > 1:
        found |= {"retention": inode.retention, "project_id": inode.proj}
    return found
