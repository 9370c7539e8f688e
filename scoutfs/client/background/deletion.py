"""Deletion of unlinked inodes that no mount has open (spec 05 §6.3 to §6.6)."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from functools import partial
from itertools import groupby

import trio

from scoutfs.client.background.pacing import SLICE, pause
from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.inodes import open_elsewhere
from scoutfs.client.volume.lock_client import Holder
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.errors import DamagedItem
from scoutfs.files.inode import Inode, read_inodes
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.store import inode_request
from scoutfs.files.xattr.indexes import orphans
from scoutfs.format.net import Command
from scoutfs.format.payloads import OpenInoMapArgs
from scoutfs.host.workers import run_in_thread
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.metadata.blocks import BlockReader, DamagedBlock
from scoutfs.metadata.snapshot import Roots, Snapshot

ORPHANS_MAX = 1024
"""Maximum number of inodes found by one orphan scan."""
INODES_MAX = 32
"""Maximum number of inodes deleted in one operation."""
ANSWER_TIMEOUT = 1.0
"""Seconds for which this mount keeps an inode lock while it waits for the open inodes of other mounts."""


class Deletions:
    """Deletion of unlinked inodes by one mount."""

    def __init__(self, files: VolumeClient) -> None:
        self._files, self._count = files, files.client.counters.add
        self._deleting: set[int] = set()
        self.slices = 0
        """Number of slices of work so far: it grows while deletions make progress."""
        self._in_use: dict[int, bool] = {}
        """Unlinked inodes that a mount used at the last attempt, each with True if it is a regular file."""
        self._maps: dict[int, tuple[int, int]] = {}
        self._reader = BlockReader(files.volume.meta, files.volume.fsid)
        self._next_orphan = 0

    @property
    def awaits_files(self) -> bool:
        """True if `unused` may find a regular file, whose blocks are missed."""
        return any(self._in_use.values())

    async def delete(self, *inos: int) -> int:
        """Delete inodes unless they have links or are open on a mount; return the number of those deleted or linked.

        Raises ScoutfsError; some of the inodes may be deleted then.
        """
        gone = 0
        for group, members in groupby(sorted(inos), lambda ino: ino // LOCK_GROUP):
            wanted = [ino for ino in members if ino not in self._deleting]
            self._deleting.update(wanted)
            rest: Sequence[int] = wanted
            try:
                while rest:
                    start = trio.current_time()
                    rest, deleted = await self._delete_slice(group, rest)
                    gone += deleted
                    self.slices += 1
                    # without the lock: other mounts may want it
                    await pause(trio.current_time() - start, len(inos) + len(self._files.dropped_inodes))
            finally:
                self._deleting.difference_update(wanted)
        return gone

    async def _delete_slice(self, group: int, inos: Sequence[int]) -> tuple[Sequence[int], int]:
        """Delete some inodes of a group; return those that are left, and the number of those deleted or linked."""
        holder = Holder()
        try:
            in_use = await self._take(holder, group)
            rest = [ino for ino in inos if not in_use >> ino % LOCK_GROUP & 1]
            if len(rest) < len(inos):
                await self._retry_later(group, set(inos).difference(rest))
            deleted, end = 0, time.monotonic() + SLICE
            while rest:
                done, ended = await self._files.run_under(holder, None, partial(self._step, rest), delete_some)
                self._count("inode_deleted", ended)
                rest, deleted = rest[len(done) :], deleted + len(done) - done.count(None)
                if len(done) < INODES_MAX or time.monotonic() >= end:
                    break
            return rest, deleted
        finally:
            self._files.release(holder)

    async def _retry_later(self, group: int, inos: Collection[int]) -> None:
        """Keep those inodes for `unused` that have no links.  The caller holds the lock of their group."""
        found = await HeldLock(self._files, inode_request(group).start).ask(read_inodes, inos, self._files.fmt_vers)
        for ino, inode in found.items():
            if isinstance(inode, Inode) and not inode.nlink:
                self._in_use[ino] = inode.is_regular

    async def unused(self) -> list[int]:
        """Return the inodes that `delete` has skipped, and that no mount uses any more.  Raises ScoutfsError.

        The mount that used an inode last may not have seen the removal of the last link, and does not delete it then.
        """
        found = await self._unused_of(sorted(self._in_use))
        for ino in found:
            self._in_use.pop(ino, None)
        return found

    async def _unused_of(self, inos: Sequence[int]) -> list[int]:
        """Return those of the sorted inodes that no mount uses, after all kernels have dropped what they only cache."""
        files, found = self._files, list[int]()
        for group, members in groupby(inos, lambda ino: ino // LOCK_GROUP):
            wanted = list(members)
            if any(ino in files.open_inodes for ino in wanted):
                await files.kernel.deletion_wanted(group)
            if wanted := [ino for ino in wanted if ino not in files.open_inodes]:
                in_use = await self._ask(group)
                # the cached map may list inodes that were closed since the lock was granted
                self._maps.pop(group, None)
                found += [ino for ino in wanted if not in_use >> ino % LOCK_GROUP & 1]
        return found

    def _step(self, inos: Sequence[int], batch: WriteBatch) -> tuple[list[int | None], int]:
        """Delete as many of the inodes as fit in one slice, in order.

        Return those that are done, with None for a reopened inode, and the number of those that this step has deleted.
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

    async def delete_orphans(self, roots: Roots) -> int:
        """Delete the orphans listed in the merged tree under `roots`; return the number of those that remain.

        Short-lived files never appear in the merged tree.

        Raises the first DamagedBlock or DamagedItem after trying all orphans, so that one damaged inode does not block
        the deletion of others.
        """
        snapshot = Snapshot(self._reader, Roots(roots.fs_root))
        found = await run_in_thread(self._next_orphans, snapshot)
        left, damage = len(found), list[ScoutfsError]()
        cached = sum(ino in self._files.open_inodes for ino in found)
        unused = await self._unused_of(found)
        self._count("orphan_scan_item", len(found))
        self._count("orphan_scan_cached", cached)
        self._count("orphan_scan_omap_set", max(len(found) - cached - len(unused), 0))
        self._count("orphan_scan_attempts", len(unused))
        self._count("orphan_scan_empty", not (unused or self._next_orphan))
        for ino in unused:
            try:
                left -= await self.delete(ino)
            except (DamagedBlock, DamagedItem) as error:
                damage.append(error)
        if damage:
            raise damage[0]
        return left

    def _next_orphans(self, snapshot: Snapshot) -> list[int]:
        """Return the next batch of orphans; start over after the last one."""
        found = []
        for ino in orphans(snapshot, self._next_orphan):
            found.append(ino)
            if len(found) == ORPHANS_MAX:
                break
        self._next_orphan = found[-1] + 1 if len(found) == ORPHANS_MAX else 0
        return found

    async def _take(self, holder: Holder, group: int) -> int:
        """Take the lock of an inode group; return a bitmap of its inodes that other mounts have open.

        A suspended mount does not respond.  The lock is released meanwhile, so that other mounts are not blocked.
        """
        while True:
            await self._files.take(holder, inode_request(group))
            with trio.move_on_after(ANSWER_TIMEOUT):
                return await self._open_elsewhere(group)
            self._files.release(holder)
            await self._ask(group)

    async def _open_elsewhere(self, group: int) -> int:
        """Return a bitmap of the inodes of a group that other mounts have open.

        The bitmap is cached while the lock of the group is held: no mount can open another inode of the group
        meanwhile.
        """
        grant = self._files.locks.write_seq(inode_request(group).start)
        known = self._maps.get(group)
        if known is None or known[0] != grant:
            if len(self._maps) > ORPHANS_MAX:
                self._maps.clear()
            known = self._maps[group] = grant, await self._ask(group)
        return known[1]

    async def _ask(self, group: int) -> int:
        args = OpenInoMapArgs.build({"group_nr": group, "req_id": 0})
        return open_elsewhere(await self._files.client.ask(Command.OPEN_INO_MAP, args))
