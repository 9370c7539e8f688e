"""Reporting of changes that a fence discarded, which every kind of sync performs.

See docs/internals/design.md#lost-changes.
"""

import errno
from functools import partial

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.store import read_lock
from scoutfs.host.event_loop import next_turn
from scoutfs.mount.callers.processes import lineage
from scoutfs.mount.callers.threads import ignores_sync_errors, in_own_thread, is_untraceable, system_call
from scoutfs.mount.handlers.lost_changes import VOLUME, LostChanges
from scoutfs.mount.handlers.scans import find_links

LOSS_TEXT = (
    "this node was fenced, which discarded changes that had not been synced: check the files that were written shortly"
    " before the fence in its log"
)


class ChangesLost(OSError):
    """Error (EIO) from a sync after a fence discarded changes.  It does not mean that the volume is corrupt."""

    def __init__(self) -> None:
        super().__init__(errno.EIO, LOSS_TEXT)


async def report_loss(client: VolumeClient, lost: LostChanges, ino: int, tid: int, *, is_ioctl: bool = False) -> None:
    """Raise ChangesLost if the thread `tid` is syncing an inode with lost changes that it has not been notified of.

    ino: inode number of the file or directory, or `VOLUME`
    is_ioctl: the request is an ioctl, whose error always reaches the caller

    Raises ScoutfsError if the names of the inode cannot be read.
    """
    inos = {ino}
    if lost.has_names and ino != VOLUME:
        inos |= await _predecessors(client, lost, ino, {ino})
    if any(each in lost for each in inos):
        is_heard = ino != VOLUME or is_ioctl or await _returns_errors(tid)
        if lost.tell(inos, [tid, *lineage(tid)], is_heard=is_heard):
            raise ChangesLost


async def before_rename(client: VolumeClient, lost: LostChanges, dir_ino: int, name: bytes) -> None:
    """Attach the losses recorded for a name to its current file, before the file is renamed.

    Programs often write a file under one name and sync it under another.
    """
    if not lost.named(name):
        return
    ino = await client.ask(read_lock(dir_ino), entry_ino, dir_ino, name)
    if ino is not None:
        await before_link(client, lost, ino)


async def before_link(client: VolumeClient, lost: LostChanges, ino: int) -> None:
    """Attach the losses recorded for a file's current names to the file itself, since those names may be removed."""
    lost.inherit(ino, await _predecessors(client, lost, ino, {ino}))


def has_unreported_loss(lost: LostChanges, pid: int) -> bool:
    """Return True if a sync of the whole volume by the process `pid` would report a loss."""
    return VOLUME in lost and lost.tell([VOLUME], [pid, *lineage(pid)], is_heard=False)


async def _returns_errors(tid: int) -> bool:
    """Return False if a thread may be in sync(2) or umount(2), which are like syncfs(2) but discard its error."""
    if await in_own_thread(partial(is_untraceable, tid)):
        return False
    return not ignores_sync_errors(await system_call(tid))


async def _predecessors(client: VolumeClient, lost: LostChanges, ino: int, below: set[int]) -> set[int]:
    """Return the inodes that a lost change had placed at one of the current paths of `ino`.

    A script that appends to a lost file recreates it without noticing, and perhaps its parent directories too.

    below: inodes already visited on the way up, including `ino`; concurrent renames could otherwise cause a cycle
    """
    found = set(lost.inherited_by(ino))
    for link in await find_links(partial(client.ask, read_lock(ino)), ino, lost.named):
        await next_turn()
        by_directory = lost.named(link.name)
        if by_directory and link.dir_ino not in below:
            earlier_directories = await _predecessors(client, lost, link.dir_ino, below | {link.dir_ino})
            for dir_ino in {link.dir_ino, *earlier_directories}:
                found |= by_directory.get(dir_ino, set())
    return found
