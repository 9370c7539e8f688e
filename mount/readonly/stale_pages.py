"""Removal of outdated pages from the kernel's cache on a read-only node.

The node takes no cluster locks, so no other node reports a change to it.  The kernel drops the pages of a file by
itself only if it requests the attributes and finds a new size or mtime.  But a mapping requests nothing, and an
overwrite need not change either value.  So the node checks the data version at each open, and polls it for open files.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files import versions
from scoutfs.files.inode import Inode
from scoutfs.mount.readonly.file_size import KernelFileSize
from scoutfs.mount.readonly.volume_reader import LOOK_INTERVAL, VolumeReader
from scoutfs.mount.readwrite.staging_waiters import DataWaiters


class StalePages:
    """Tracker of the file versions that the kernel's pages belong to.  Use it from a single event loop.

    sizes: state of the kernel's size and pages, by inode number, for the files that other nodes may change
    waiters: the reads that are waiting for offline data
    """

    def __init__(self, reader: VolumeReader, sizes: Mapping[int, KernelFileSize], waiters: DataWaiters) -> None:
        self._reader = reader
        self._sizes = sizes
        self._waiters = waiters
        self._versions: dict[int, tuple[int, int, int]] = {}
        """(data version, mtime, size) of each file before its cached pages were read, by inode number."""
        self._handles = Counter[int]()
        """Number of handles of each open file, by inode number.  A mapping keeps its handle open."""
        self._checked: dict[int, int] = {}
        """Generation of the roots in which each file was last found unchanged, by inode number."""

    def opened(self, inode: Inode) -> bool:
        """Record a new handle.  Return True if the cached pages are valid; otherwise the open has to drop them."""
        self._handles[inode.ino] += 1
        if self._reader.unchanging:
            return True
        is_current = self._is_current(inode)
        self._versions[inode.ino] = _version(inode)
        return is_current

    def closed(self, ino: int) -> None:
        """Record the release of a handle."""
        self._handles[ino] -= 1
        if not self._handles[ino]:
            del self._handles[ino]

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has evicted together with its pages."""
        self._versions.pop(ino, None)
        self._checked.pop(ino, None)

    async def run(self) -> None:
        """Drop the pages of open files that have changed, until cancelled."""
        async with trio.open_nursery() as nursery:
            check_at = trio.current_time()
            while True:
                await trio.sleep_until(check_at)
                check_at = trio.current_time() + LOOK_INTERVAL
                # A node that cannot reach the volume loses its lease, and then all pages are dropped anyway.
                with suppress(ScoutfsError):
                    await self._check_open_files(nursery)

    async def _check_open_files(self, nursery: trio.Nursery) -> None:
        sizes = {ino: self._sizes[ino] for ino in self._handles if ino in self._sizes}
        cached = {ino: size for ino, size in sizes.items() if size.has_pages and not size.is_dropping}
        if not cached:
            return
        generation = await self._reader.latest()
        # A drop would block on the page of a read that waits for offline data, and hold one of a few threads for hours.
        waiting = {waiter.ino for waiter in self._waiters}
        for ino, size in cached.items():
            if ino in waiting or self._checked.get(ino) == generation:
                continue
            await trio.lowlevel.checkpoint()
            # A file that was deleted keeps its pages, so that a program whose binary was replaced can keep running.
            with suppress(ScoutfsError):
                inode = await self._reader.ask(self._reader.files.inode, ino)
                if not self._is_current(inode):
                    nursery.start_soon(self._drop, inode, size)
                else:
                    self._checked[ino] = generation

    async def _drop(self, inode: Inode, size: KernelFileSize) -> None:
        await size.drop_pages()
        # Not earlier: the drop can block on a locked page, and an open must not keep the old pages meanwhile.
        if inode.ino in self._versions:
            self._versions[inode.ino] = _version(inode)

    def _is_current(self, inode: Inode) -> bool:
        """Return True if a file is unchanged.  While its data version is open, it can change without a commit."""
        return self._versions.get(inode.ino) == _version(inode) and not versions.is_open(inode)


def _version(inode: Inode) -> tuple[int, int, int]:
    return inode.data_version, inode.mtime, inode.size
