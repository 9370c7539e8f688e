"""Requests for the whole volume: free space, size, sync (spec 06 §6.1)."""

from __future__ import annotations

import errno

from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.mount.ioctl.call import Answer, Call


async def statfs(call: Call) -> Answer:
    """Return the identity of the mount, the latest committed transaction, and the block counts."""
    (fsid, rid), seq, free = call.identity, await call.last_seq(), await call.cluster.statfs()
    return {
        "fsid": fsid,
        "rid": rid,
        "committed_seq": seq,
        "total_meta_blocks": free.total_meta_blocks,
        "total_data_blocks": free.total_data_blocks,
        "free_meta_blocks": free.free_meta_blocks,
        "free_data_blocks": free.free_data_blocks,
        "inode_count": free.inode_count,
    }


async def resize(call: Call) -> Answer:
    """Enlarge the volume on its devices, to a number of 64 KiB metadata blocks and 4 KiB data blocks.

    0 means no change.  With the argument `whole` it takes all blocks that the devices have on this host.
    """
    call.need_administrator()
    whole = call.flag("whole")
    wanted = {
        "new_total_meta_blocks": call.client.total_meta_blocks if whole else call.number("meta_blocks", 0),
        "new_total_data_blocks": call.client.total_data_blocks if whole else call.number("data_blocks", 0),
    }
    try:
        await call.cluster.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(wanted))
    except ScoutfsError as error:
        if error.errno != errno.EINVAL:
            raise
        text = "the server refused the size: a volume cannot shrink, and cannot exceed its devices"
        text += " as the host of the leader sees them: rescan them there"
        raise ScoutfsError(text, errno.EINVAL) from error
    return {}


async def sync(call: Call) -> Answer:
    """Commit all changes of this mount, and those that the indexes of other mounts wait for."""
    await call.client.finish_deletions()
    await call.client.commit()
    return {}
