"""Shared keys in the mount process: the check before mounting, authenticated connections, key changes (spec 07 §7)."""

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable

import trio

from scoutfs.client.connection.client import Dial
from scoutfs.client.connection.discovery import read_quorum
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.workers import offload
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.files import read_key_file
from scoutfs.keys.ring import KeyRefused, KeyRing, can_talk, ids_text
from scoutfs.keys.tls import KeyedStream
from scoutfs.log import Log
from scoutfs.network.connection import Connected
from scoutfs.quorum.key_rules import mismatch_text, refusal
from scoutfs.storage.volume import Volume

CHANGE_TIMEOUT = 10.0
"""Timeout in seconds for each phase of a key change: updating the member process, then the server and quorum block."""

_POLL = 0.02


def checked_keys(volume: Volume, path: str | None) -> KeyRing:
    """Read a key file, and check that a node with these keys can join the running nodes.  Blocks.

    Raises KeyRefused, or another ScoutfsError if the volume cannot be read.

    path: None for a node without keys
    """
    ring = KeyRing() if path is None else read_key_file(path)
    _check(volume, ring)
    return ring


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
        self._stream: KeyedStream | None = None
        """Latest connection to a server that uses a key."""
        self._changing = trio.Lock()

    async def dial(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        """Connect to a server with the newest key that both sides have.  Raises OSError, for example if there is none.

        The key IDs in the server's quorum block only select one of our keys.  They cannot make a node that has keys
        fall back to plaintext.
        """
        connected = await self._connect(address, keepalive_ms)
        try:
            theirs = await offload(self._ids_at, address)
            ring = self._keys.ring
            if theirs is not None and not can_talk(ring.ids, theirs):
                raise OSError(mismatch_text("it has", theirs, ring.ids))
        except BaseException:
            await trio.aclose_forcefully(connected.stream)
            raise
        if not ring.keys:
            return connected
        assert isinstance(connected.stream, trio.SocketStream)
        key = ring.first_of(theirs or ()) or ring.keys[0]
        self._stream = KeyedStream(connected.stream, self._keys, key)
        return connected._replace(stream=self._stream)

    async def check(self) -> None:
        """Raise ScoutfsError unless a new node with the current keys could join the running nodes."""
        await offload(_check, self._volume, self._keys.ring)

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
            await offload(_check, self._volume, ring)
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
            old = self._stream
            self._stream = None
            if old is not None:
                await old.aclose()
            with trio.move_on_after(CHANGE_TIMEOUT):
                while was_connected and not (self._stream and is_connected()):
                    await trio.sleep(_POLL)
                while to_member is not None and not await offload(self._is_recorded, ring):
                    await trio.sleep(_POLL)

    def _ids_at(self, address: SlotAddress) -> tuple[int, ...] | None:
        """Return the key IDs of the member at an address; None if they cannot be read."""
        with contextlib.suppress(ScoutfsError, FormatError):
            quorum = read_quorum(self._volume)
            for slot, block in quorum.blocks.items():
                if block is not None and quorum.config.slots[slot] == address:
                    return block.key_ids
        return None

    def _is_recorded(self, ring: KeyRing) -> bool:
        """Return True if this node's quorum block lists the key IDs of `ring`."""
        with contextlib.suppress(ScoutfsError, FormatError):
            marks = (block.mark for block in read_quorum(self._volume).blocks.values() if block is not None)
            return any(mark and (mark.rid, mark.key_ids) == (self._rid, ring.ids) for mark in marks)
        return False


def _check(volume: Volume, ring: KeyRing) -> None:
    try:
        text = refusal(volume, read_quorum(volume).blocks, ring.ids)
    except FormatError as error:
        raise ScoutfsError(str(error), errno.EIO) from error
    if text:
        raise KeyRefused(text)
