"""The leader's care of the volume's key: it adopts the first one, completes changes, and mends copies (spec 07 §7.8).

All state is on the device, so the next leader continues where this one has stopped.
"""

import logging
from collections.abc import Callable, Collection
from functools import partial

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.key_record import KeyRecord
from scoutfs.format.mark import MemberFeature
from scoutfs.format.net import GreetingFlag
from scoutfs.format.superblock import HAS_KEY, SuperFlag
from scoutfs.host.workers import offload
from scoutfs.keys.ring import ids_text
from scoutfs.keys.volume_keys import READ_INTERVAL, VolumeKeys, new_record
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.network.listener import Listener
from scoutfs.quorum.roster import MemberWatch
from scoutfs.server.clients import Clients
from scoutfs.server.trees.mounted_clients import recorded_nodes
from scoutfs.storage.key_copies import read_key_copies, write_key_copies
from scoutfs.storage.volume import Volume

CHANGE_TIMEOUT = 20.0
"""Seconds for which the old key, or plaintext, stays valid for a node that has not taken the new key."""


class KeyKeeper:
    """The keeper of the volume's key for one server.

    volume: the volume, with I/O guarded by the server's lease
    members: returns the leader's view of the members
    """

    def __init__(
        self,
        keys: VolumeKeys,
        volume: Volume,
        commits: GroupCommit,
        clients: Clients,
        listener: Listener,
        members: Callable[[], MemberWatch],
        log: Log,
    ) -> None:
        self._keys = keys
        self._volume = volume
        self._commits = commits
        self._clients = clients
        self._listener = listener
        self._members = members
        self._log = log
        self._repeats = RepeatFilter(log)
        self._seen: KeyRecord | None = None
        self._seen_at = 0.0

    async def run(self, stopped: trio.Event) -> None:
        """Keep the key until the server is told to stop."""
        while True:
            await trio.sleep(READ_INTERVAL)
            if stopped.is_set():
                return
            try:
                await self._step()
                self._repeats.clear("key")
            except ScoutfsError as error:
                self._repeats.once("key", logging.WARNING, f"cannot store the volume's key: {error}")
            self._listener.drop_outdated()

    async def _step(self) -> None:
        record = self._keys.record
        if record is None:
            if self._may_adopt():
                await self._adopt()
            return
        if record != self._seen:
            self._seen = record
            self._seen_at = trio.current_time()
        if not self._commits.stable.has_key:
            await self._commits.change(_set_has_key)  # a repair has lost it
        is_overdue = trio.current_time() >= self._seen_at + CHANGE_TIMEOUT
        if not record.is_settled and (is_overdue or self._all_have_newest()):
            await offload(self._keys.store, self._volume.meta, record.settled())
            self._log(logging.INFO, f"all nodes need {ids_text(self._keys.ring.ids)} now")
        elif not self._keys.is_stored:
            await offload(self._keys.store, self._volume.meta, record)

    def _all_have_newest(self) -> bool:
        newest = self._keys.ring.ids[0]
        watch = self._members()
        members = [block for block in watch.blocks.values() if watch.roster.has_member_of(block)]
        connected = self._listener.key_ids()
        return bool(members) and all(block and newest in block.key_ids for block in members) and connected <= {newest}

    def _may_adopt(self) -> bool:
        """Return True if the kernel module cannot use the volume, and all nodes can take a key from it."""
        stable = self._commits.stable
        if stable.has_key or stable.admits_module(is_single_device=self._volume.single_device):
            return False
        watch = self._members()
        able = {block.own_mark.rid for block in watch.blocks.values() if block and block.has(MemberFeature.VOLUME_KEY)}
        nodes = {*self._clients.clients, *self._clients.recorded}
        return bool(able) and watch.roster.rids <= able and nodes <= self._able_clients()

    def _able_clients(self) -> set[int]:
        return {rid for rid, client in self._clients.clients.items() if GreetingFlag.VOLUME_KEY in client.extensions}

    async def _adopt(self) -> None:
        await offload(self._offer)
        if await self._commits.change(partial(_begin_adoption, able=self._able_clients())):
            await offload(self._keys.refresh)
            self._log(logging.INFO, f"the volume has {ids_text(self._keys.ring.ids)} now; version 0.4.0 refuses it")

    def _offer(self) -> None:
        """Write the first record, in place of any that an interrupted adoption has left."""
        meta = self._volume.meta
        fsid = self._volume.fsid
        last = max((copy.generation for copy in read_key_copies(meta, fsid).values() if copy), default=0)
        write_key_copies(meta, fsid, new_record(last + 1, admits_plaintext=True))


def _begin_adoption(volume: ServerVolume, able: Collection[int]) -> bool:
    """Set HAS_KEY and return True, unless a node that is not among `able` has been recorded in the meantime."""
    if volume.flags & SuperFlag.KERNEL_HOSTS or any(node.rid not in able for node in recorded_nodes(volume)):
        return False
    _set_has_key(volume)
    return True


def _set_has_key(volume: ServerVolume) -> None:
    volume.fmt_vers |= HAS_KEY
