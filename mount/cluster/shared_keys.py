"""Shared keys in the mount process: the check before mounting, authenticated connections, key changes (spec 07 §7)."""

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from scoutfs.client.connection.client import Dial
from scoutfs.client.connection.discovery import find, read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.quorum import QuorumBlock, SlotAddress
from scoutfs.host.workers import offload
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import read_key_file
from scoutfs.keys.ring import KeyRefused, KeyRing, SharedKey, can_talk, ids_text
from scoutfs.keys.tls import QUESTION, KeyedStream
from scoutfs.keys.volume_keys import NOTICE_SIZE, READ_INTERVAL, VolumeKeys, new_record
from scoutfs.log import Log
from scoutfs.network.connection import Connected
from scoutfs.quorum.key_rules import mismatch_text, refusal
from scoutfs.quorum.roster import Roster
from scoutfs.storage.volume import Volume

CHANGE_TIMEOUT = 10.0
"""Timeout in seconds for each phase of a key change: updating the member process, then the server and quorum block."""

QUESTION_TIMEOUT = 2.0
"""Seconds that a server has to tell the generation of its key."""

_POLL = 0.02


def checked_keys(volume: Volume, path: str | None) -> CurrentKeys:
    """Read a node's keys, and check that it can join the running nodes with them.  Blocks.

    Raises KeyRefused, or another ScoutfsError if the volume cannot be read.

    path: the key file; None for the volume's key
    """
    keys = VolumeKeys(volume) if path is None else CurrentKeys(read_key_file(path))
    _check(volume, keys)
    return keys


class _Dialed(NamedTuple):
    """A connection to the server at `address`.  `key_id` is 0 for plaintext."""

    stream: trio.SocketStream | KeyedStream
    address: SlotAddress
    key_id: int


class NodeSharedKeys:
    """Shared keys of the running node `rid`.

    connect: opens a plain TCP connection
    """

    def __init__(self, keys: CurrentKeys, volume: Volume, rid: int, connect: Dial, log: Log) -> None:
        self._keys = keys
        self._volume = volume
        self._rid = rid
        self._connect = connect
        self._log = log
        self._dialed: list[_Dialed] = []
        self._changing = trio.Lock()

    async def dial(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        """Connect to a server with the newest key that both sides have.  Raises OSError, for example if there is none.

        The key IDs in the server's quorum block only select one of our keys.  They cannot make a node that has keys
        fall back to plaintext.
        """
        connected = await self._connect(address, keepalive_ms)
        stream = connected.stream
        assert isinstance(stream, trio.SocketStream)
        try:
            key = await offload(self._key_for, address)
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        dialed = _Dialed(KeyedStream(stream, self._keys, key) if key else stream, address, key.id if key else 0)
        self._dialed = [*self._connections(), dialed]
        return connected._replace(stream=dialed.stream)

    async def follow_volume(self, ended: trio.Event) -> None:
        """Keep rereading the volume's keys, and reconnect with a new one, until the node has `ended`."""
        ids = self._keys.ring.ids
        while self._keys.follows_volume:
            await trio.sleep(READ_INTERVAL)
            if ended.is_set():
                return
            with contextlib.suppress(ScoutfsError):
                await offload(self._keys.refresh)
            if ids != self._keys.ring.ids:
                ids = self._keys.ring.ids
                self._log(logging.INFO, f"the node has {ids_text(ids)} now")
            for dialed in self._connections():
                if ids and dialed.key_id != ids[0] and await self._is_outdated(dialed, ids[0]):
                    await dialed.stream.aclose()

    async def is_device_outdated(self, keepalive_ms: int) -> bool:
        """Return True if the last server that was dialed has a later key of this volume than the metadata device.

        The device is then a copy.  No greeting can show that, since the server refuses the connection.
        """
        keys = self._keys
        if not isinstance(keys, VolumeKeys):
            return False
        for dialed in self._dialed:
            notice = b""
            with contextlib.suppress(OSError, trio.BrokenResourceError), trio.move_on_after(QUESTION_TIMEOUT):
                async with (await self._connect(dialed.address, keepalive_ms)).stream as stream:
                    await stream.send_all(QUESTION)
                    while len(notice) < NOTICE_SIZE and (part := await stream.receive_some(NOTICE_SIZE)):
                        notice += part
            with contextlib.suppress(ScoutfsError):
                if await offload(keys.is_outdated_by, notice):
                    return True
        return False

    async def rotate(self, leased: Volume, wait: Callable[[str], Awaitable[None]]) -> None:
        """Give the volume a new key, and return when the nodes accept no other one.  Raises ScoutfsError.

        This node only adds the key.  The leader removes the old one, even if this call is cancelled.

        leased: the volume, with I/O guarded by the node's lease
        wait: takes the reason for a delay, and pauses
        """
        keys = self._keys
        if not isinstance(keys, VolumeKeys):
            text = "this mount uses a key file: rotate that with 'scoutfs key add FILE'; see 'scoutfs key --help'"
            raise ScoutfsError(text, errno.EINVAL)
        await offload(keys.refresh)
        if keys.record is None:
            raise ScoutfsError("the volume has no key: 'scoutfs status' shows how it gets one", errno.ENOKEY)
        while not keys.record.is_settled:
            await wait("the leader is completing an earlier change of the key")
        old = keys.ring.ids[0]
        record = await offload(partial(new_record, keys.record.generation + 1, beside=keys.record))
        await offload(keys.store, leased.meta, record)
        while old in keys.ring.ids or not await offload(self._has_leader_dropped, old):
            await wait("the leader removes the old key when all nodes have the new one, even if you end this command")
        # A member that is paused or cut off from its device drops the key with its next read.
        with trio.move_on_after(CHANGE_TIMEOUT):
            while await offload(self._has_member_with, old):
                await wait("a member has not dropped the old key yet")

    async def check(self) -> None:
        """Raise ScoutfsError unless a new node with the current keys could join the running nodes."""
        await offload(_check, self._volume, self._keys)

    async def change(
        self, path: str, to_member: Callable[[KeyRing], Awaitable[None]] | None, is_connected: Callable[[], bool]
    ) -> None:
        """Switch to the keys in the file at `path`.

        Returns when the server and the quorum block have the new key IDs, or after `CHANGE_TIMEOUT`.  Raises
        ScoutfsError, without changing anything, if any node would lose contact.

        to_member: passes the keys to the member process, or raises ScoutfsError; None if no member is running
        is_connected: returns True while the node is connected to a server
        """
        async with self._changing:
            ring = await offload(read_key_file, path)
            if not can_talk(ring.ids, self._keys.ring.ids):
                text = f"key file {path} has {ids_text(ring.ids)}, and the node has {ids_text(self._keys.ring.ids)}"
                raise KeyRefused(f"{text}: each remount must keep one of the current keys; see 'scoutfs key --help'")
            await offload(_check, self._volume, CurrentKeys(ring))
            if to_member is not None:
                with trio.move_on_after(CHANGE_TIMEOUT) as waiting:
                    await to_member(ring)
                if waiting.cancelled_caught:
                    raise ScoutfsError("the member process is not responding: retry the remount")
            if ring == self._keys.ring:
                return
            self._keys.share(ring)
            self._log(logging.INFO, f"the node has {ids_text(ring.ids)} now")
            # A server learns the keys of a client only when it connects, so force a reconnect.
            was_connected = is_connected()
            for dialed in self._connections():
                await dialed.stream.aclose()
            with trio.move_on_after(CHANGE_TIMEOUT):
                while was_connected and not (self._connections() and is_connected()):
                    await trio.sleep(_POLL)
                while to_member is not None and not await offload(self._is_recorded, ring):
                    await trio.sleep(_POLL)

    def _connections(self) -> list[_Dialed]:
        return [dialed for dialed in self._dialed if dialed.stream.socket.fileno() >= 0]

    async def _is_outdated(self, dialed: _Dialed, newest: int) -> bool:
        """Return True if a connection's key is no longer admitted, or its server has the key `newest` too."""
        if not self._keys.admits(dialed.key_id):
            return True
        block = await offload(self._block_at, dialed.address)
        return block is not None and newest in block.key_ids

    def _key_for(self, address: SlotAddress) -> SharedKey | None:
        """Return the key for a connection to the member at an address, or None for plaintext.  Raises OSError."""
        block = self._block_at(address)
        try:
            self._keys.refresh()
        except ScoutfsError as error:
            raise OSError(str(error)) from error
        if block is not None and not self._keys.can_talk_to(block):
            raise OSError(mismatch_text("it has", block, self._keys))
        ring = self._keys.ring
        return ring.first_of(block.key_ids if block else ()) or next(iter(ring.keys), None)

    def _block_at(self, address: SlotAddress) -> QuorumBlock | None:
        """Return the quorum block of the member at an address; None if it cannot be read."""
        with contextlib.suppress(ScoutfsError, FormatError):
            quorum = read_quorum(self._volume)
            return next((block for slot, block in quorum.blocks.items() if quorum.config.slots[slot] == address), None)
        return None

    def _has_leader_dropped(self, key_id: int) -> bool:
        quorum = read_quorum(self._volume)
        server = find(quorum)
        block = None if server is None else quorum.blocks[server.leader.slot]
        return block is not None and key_id not in block.key_ids

    def _has_member_with(self, key_id: int) -> bool:
        blocks = read_quorum(self._volume).blocks
        roster = Roster.of(blocks)
        return any(block and roster.has_member_of(block) and key_id in block.key_ids for block in blocks.values())

    def _is_recorded(self, ring: KeyRing) -> bool:
        """Return True if this node's quorum block lists the key IDs of `ring`."""
        with contextlib.suppress(ScoutfsError, FormatError):
            marks = (block.mark for block in read_quorum(self._volume).blocks.values() if block is not None)
            return any(mark and (mark.rid, mark.key_ids) == (self._rid, ring.ids) for mark in marks)
        return False


def _check(volume: Volume, keys: CurrentKeys) -> None:
    try:
        text = refusal(volume, read_quorum(volume).blocks, keys)
    except FormatError as error:
        raise ScoutfsError(str(error), errno.EIO) from error
    if text:
        raise KeyRefused(text)
