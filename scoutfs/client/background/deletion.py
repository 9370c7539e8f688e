"""Deletion of unlinked inodes that no node has open (spec 05 §6.3 to §6.6)."""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby, islice

import trio

from scoutfs.client.background.pacing import SLICE, pause
from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.inodes import open_elsewhere
from scoutfs.client.volume.lock_client import Holder
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode import Inode, read_inodes
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.store import inode_request
from scoutfs.files.xattr.indexes import orphans
from scoutfs.format.net import Command
from scoutfs.format.payloads import OpenInoMapArgs
from scoutfs.host.workers import run_in_thread
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.blocks import BlockReader, StaleBlockError
from scoutfs.metadata.snapshot import Roots, Snapshot

ORPHANS_MAX = 1024
"""Maximum number of inodes found by one orphan scan."""
CACHE_BYTES = 2 << 20
"""Size in bytes of the block cache for orphan scans, which read only a few paths through the trees."""
INODES_MAX = 32
"""Maximum number of inodes deleted in one operation."""
GROUPS_AHEAD = 32
"""Maximum number of lock groups whose open inodes are requested from other nodes at the same time."""
ANSWER_TIMEOUT = 1.0
"""Seconds that this node holds an inode lock while it waits for other nodes to report their open inodes."""


class Deletions:
    """Service that deletes unlinked inodes after checking that no node in the cluster still uses them."""

    def __init__(self, files: VolumeClient) -> None:
        self._files = files
        self._count = files.client.counters.add
        self._deleting: set[int] = set()
        """Inodes that a call to `delete` is currently working on."""
        self.slices = 0
        """Number of time slices of work completed so far, which shows whether deletions are making progress."""
        self._in_use: dict[int, bool] = {}
        """Unlinked inodes that another node was still using at the last attempt, as {ino: is a regular file}."""
        self._maps: dict[int, tuple[int, int]] = {}
        """Cache of the inodes that other nodes have open, as {group: (seq of the lock grant, bitmap)}."""
        self._reader = BlockReader(files.volume.meta, files.volume.fsid, cache_bytes=CACHE_BYTES)
        self._next_orphan = 0
        """Inode number at which the next orphan scan starts."""

    @property
    def awaits_files(self) -> bool:
        """True if a regular file could not be deleted because it was in use, so that its blocks are still allocated."""
        return any(self._in_use.values())

    async def delete(self, *inos: int) -> int:
        """Delete the given inodes, except those that have links or are open on any node.

        Returns the number of inodes that are no longer orphans, because they were deleted or have links.  Raises
        ScoutfsError, in which case some inodes may already have been deleted.
        """
        gone = 0
        spent = 0.0
        groups = sorted({ino // LOCK_GROUP for ino in inos})
        for index, (group, members) in enumerate(groupby(sorted(inos), lambda ino: ino // LOCK_GROUP)):
            if len(groups) > 1 and index % GROUPS_AHEAD == 0:
                await self._ask_ahead(groups[index : index + GROUPS_AHEAD])
            wanted = [ino for ino in members if ino not in self._deleting]
            self._deleting.update(wanted)
            rest: Sequence[int] = wanted
            try:
                while rest:
                    start = trio.current_time()
                    rest, deleted = await self._delete_slice(group, rest)
                    gone += deleted
                    self.slices += 1
                    spent += trio.current_time() - start
                    # Small groups share a slice.  Pause without holding the lock, because other nodes may want it.
                    if rest or spent >= SLICE or group == groups[-1]:
                        await pause(spent, len(inos) + len(self._files.dropped_inodes))
                        spent = 0.0
            finally:
                self._deleting.difference_update(wanted)
        return gone

    async def delete_all(self, inos: Collection[int]) -> None:
        """Delete inodes like `delete`, but so that one corrupt inode does not keep the others from being deleted.

        Raises the first ScoutfsError after trying all inodes.
        """
        with suppress(ScoutfsError):
            await self.delete(*inos)
            return
        errors: list[ScoutfsError] = []
        for ino in inos:
            try:
                await self.delete(ino)
            except ScoutfsError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    async def _ask_ahead(self, groups: Sequence[int]) -> None:
        """Fill the cache of open inodes for the groups whose locks this node holds, in one round trip."""

        async def ask(group: int) -> None:
            with suppress(ScoutfsError):  # the deletion asks again, and reports the error
                async with self._files.locked(inode_request(group)):
                    await self._open_elsewhere(group)

        with trio.move_on_after(ANSWER_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for group in groups:
                    if self._files.is_free(inode_request(group)):
                        nursery.start_soon(ask, group)

    async def _delete_slice(self, group: int, inos: Sequence[int]) -> tuple[Sequence[int], int]:
        """Spend one time slice on deleting inodes of one lock group.

        Returns the inodes that remain to be processed, and the number of inodes that were deleted or still have links.
        """
        holder = Holder()
        try:
            in_use = await self._take(holder, group)
            rest = [ino for ino in inos if not in_use >> ino % LOCK_GROUP & 1]
            if len(rest) < len(inos):
                await self._retry_later(group, set(inos).difference(rest))
            deleted = 0
            end = time.monotonic() + SLICE
            while rest:
                done, deleted_now = await self._files.run_under(holder, None, partial(self._step, rest), delete_some)
                self._count("inode_deleted", deleted_now)
                rest = rest[len(done) :]
                deleted += len(done) - done.count(None)
                if len(done) < INODES_MAX or time.monotonic() >= end:
                    break
            return rest, deleted
        finally:
            self._files.release(holder)

    async def _retry_later(self, group: int, inos: Collection[int]) -> None:
        """Record the unlinked inodes among `inos`, so that `unused` checks them later.

        The caller must hold the lock of the inode group.
        """
        found = await HeldLock(self._files, inode_request(group).start).ask(read_inodes, inos, self._files.fmt_vers)
        for ino, inode in found.items():
            if isinstance(inode, Inode) and not inode.nlink:
                self._in_use[ino] = inode.is_regular

    async def unused(self) -> list[int]:
        """Return the inodes that `delete` had to skip and that no node uses any more.  Raises ScoutfsError.

        Polling is necessary because the last node to close a file may not know that the file was unlinked, and then
        does not delete it.
        """
        found = await self._unused_of(sorted(self._in_use))
        for ino in found:
            self._in_use.pop(ino, None)
        return found

    async def _unused_of(self, inos: Sequence[int]) -> list[int]:
        """Return the inodes in the sorted list `inos` that no node uses.

        Each node first prunes the inodes that its kernel merely caches.
        """
        files = self._files
        found: list[int] = []
        for group, members in groupby(inos, lambda ino: ino // LOCK_GROUP):
            wanted = list(members)
            if any(ino in files.open_inodes for ino in wanted):
                await files.kernel.deletion_wanted(group)
            wanted = [ino for ino in wanted if ino not in files.open_inodes]
            if wanted:
                in_use = await self._ask(group)
                # The cached bitmap may still list inodes that were closed after the lock was granted.
                self._maps.pop(group, None)
                found += [ino for ino in wanted if not in_use >> ino % LOCK_GROUP & 1]
        return found

    def _step(self, inos: Sequence[int], batch: WriteBatch) -> tuple[list[int | None], int]:
        """Delete as many of the inodes as fit into one time slice, in order.

        Returns a list of the inodes that were processed, and the number of inodes that were actually deleted.  An inode
        that was skipped because this node has reopened it appears in the list as None.
        """
        done: list[int | None] = []
        end = time.monotonic() + SLICE
        for ino in inos[:INODES_MAX]:
            if done and time.monotonic() >= end:
                break
            if ino in self._files.open_inodes:
                done.append(None)
            elif delete_some(batch, ino):
                done.append(ino)
            else:
                break
        return done, batch.deleted_inodes

    async def delete_orphans(self, roots: Roots) -> bool:
        """Delete a batch of the orphans listed in the main tree of `roots`.  Return True if the scan should go on now.

        Orphans that only log trees list are left out, so short-lived files never show up here.  Raises StaleBlockError
        if the roots are too old, and the errors of `delete_all`.
        """
        found = await run_in_thread(self._next_orphans, roots)
        cached = sum(ino in self._files.open_inodes for ino in found)
        unused = await self._unused_of(found)
        self._count("orphan_scan_item", len(found))
        self._count("orphan_scan_cached", cached)
        self._count("orphan_scan_omap_set", max(len(found) - cached - len(unused), 0))
        self._count("orphan_scan_attempts", len(unused))
        self._count("orphan_scan_empty", not (unused or self._next_orphan))
        await self.delete_all(unused)
        return bool(unused and self._next_orphan)

    def _next_orphans(self, roots: Roots) -> list[int]:
        """Return the next batch of orphans, wrapping around to the beginning after the last one."""
        main_tree = Snapshot(self._reader, Roots(roots.fs_root))
        listed = list(islice(orphans(main_tree, self._next_orphan), ORPHANS_MAX))
        self._next_orphan = listed[-1] + 1 if len(listed) == ORPHANS_MAX else 0
        if not listed:
            return []
        # The main tree lists a deleted orphan until the next merge, which on a quiet volume never comes.  Without this
        # check, each scan on each node would take the locks of all those inodes again.
        try:
            remaining = set(orphans(Snapshot(self._reader, roots), listed[0], listed[-1]))
        except StaleBlockError:
            return listed  # busy nodes reuse the blocks of their log trees quickly, and must not starve the scan
        return [ino for ino in listed if ino in remaining]

    async def _take(self, holder: Holder, group: int) -> int:
        """Take the lock of an inode group, and return a bitmap of its inodes that other nodes have open.

        If a node is slow to answer, perhaps because it is suspended, the lock is released during the wait so that it
        does not block other nodes.
        """
        while True:
            await self._files.take(holder, inode_request(group))
            with trio.move_on_after(ANSWER_TIMEOUT):
                return await self._open_elsewhere(group)
            self._files.release(holder)
            await self._ask(group)

    async def _open_elsewhere(self, group: int) -> int:
        """Return a bitmap of the inodes in a group that other nodes have open.

        The bitmap stays cached for as long as this node keeps the group's lock, because no other node can open an inode
        in the group during that time.
        """
        grant = self._files.locks.write_seq(inode_request(group).start)
        known = self._maps.get(group)
        if known is None or known[0] != grant:
            if len(self._maps) > ORPHANS_MAX:
                self._maps.clear()
            known = (grant, await self._ask(group))
            self._maps[group] = known
        return known[1]

    async def _ask(self, group: int) -> int:
        args = OpenInoMapArgs.build({"group_nr": group, "req_id": 0})
        return open_elsewhere(await self._files.client.ask(Command.OPEN_INO_MAP, args))
