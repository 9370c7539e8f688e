"""Delivery of an inode's new owner, group, set-ID bits and sticky bit to other nodes' kernels (kernel-caches §11).

For chmod(2), utimes(2), a sticky directory and more, Linux uses the values that it has, even invalid ones, and a
refusal never reaches the node.  So the node that changes them sends a notice, and each other node makes its kernel ask.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode import decode_inode
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.block import FormatError
from scoutfs.format.notices import Notice, NoticeKind
from scoutfs.mount.fuse.protocol import Entry, attributes_of
from scoutfs.mount.kernel_cache.directory_modes import TIMEOUT
from scoutfs.mount.kernel_cache.file_size import FileSizes
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.notifier import Notifier
from scoutfs.mount.kernel_cache.own_calls import OwnCalls, Purpose


@dataclass(slots=True)
class Delivery:
    """One call that makes the kernel ask.  `given` is the mode, owner and group in the latest reply to it."""

    ino: int
    reported: InodeItem | None
    given: tuple[int, int, int] | None = None


class Owners:
    """Sender and receiver of OWNER notices.  Use it from a single event loop.

    inodes: all inodes that the kernel has cached, by number
    """

    def __init__(
        self,
        client: VolumeClient,
        inodes: Mapping[int, CachedInode],
        sizes: FileSizes,
        notifier: Notifier,
        own_calls: OwnCalls,
    ) -> None:
        self._client = client
        self._inodes = inodes
        self._sizes = sizes
        self._notifier = notifier
        self._own_calls = own_calls

    async def report(self, ino: int, read: Callable[[int], Awaitable[InodeItem]]) -> InodeItem:
        """Wait until all other kernels have a change by this node, and return the current inode from `read`.

        Hold no cluster lock.  Raises ScoutfsError or OSError.
        """
        inode = await read(ino)
        generation = self._client.generation(ino)
        # With the inode in the notice, the lock stays here, and `chown -R` needs no commit for each file.
        await self._notifier.tell(Notice(NoticeKind.OWNER, ino, inode.encode(self._client.fmt_vers)))
        if not generation or generation != self._client.generation(ino):
            # Another node may have made a later change, whose notice has overtaken ours.
            await self._notifier.tell(Notice(NoticeKind.OWNER, ino))
        return await read(ino)

    async def received(self, notice: Notice) -> None:
        """Make the kernel ask for the attributes of an inode until it has taken them, for at most `TIMEOUT`."""
        reported = None
        with suppress(FormatError):
            reported = InodeItem(decode_inode(notice.ino, notice.body, self._client.fmt_vers))
        with trio.move_on_after(TIMEOUT):
            while notice.ino in self._inodes:
                delivery = Delivery(notice.ino, reported)
                cached = await self._own_calls.refresh_attributes(Purpose.NEW_OWNER, notice.ino, delivery)
                # Linux ignores a reply that an invalidation has overtaken.
                if cached is None or cached[0] == delivery.given:
                    return

    async def answer(self, delivery: Delivery, read_locked: Callable[[], Awaitable[Entry]]) -> Entry:
        """Return the reply to a GETATTR that `received` has caused.

        read_locked: returns the reply that a program would get
        """
        inode, found = delivery.reported, self._inodes.get(delivery.ino)
        # The size in the notice may be outdated, which only an open file would show.
        if inode is None or found is None or found.opens or self._client.generation(delivery.ino):
            entry = await read_locked()
            delivery.given = self._inodes[delivery.ino].permissions()
            return entry
        found.replied(inode, False)
        delivery.given = inode.mode, inode.uid, inode.gid
        return attributes_of(inode, 0)
