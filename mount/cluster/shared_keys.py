"""Shared keys in the mount process: the check before a mount, connections, and the change of keys (spec 07 §7)."""

from __future__ import annotations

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
"""Seconds for which a change of keys waits for the member process, and then for the server and the quorum block."""

_POLL = 0.02


def checked_keys(volume: Volume, path: str | None) -> KeyRing:
    """Return the keys in the file at `path`, none for None, if a mount can have them beside the others.  Blocks.

    Raises KeyRefused, or another ScoutfsError if the volume cannot be read.
    """
    ring = KeyRing() if path is None else read_key_file(path)
    _check(volume, ring)
    return ring


class NodeSharedKeys:
    """Keys of the running mount `rid`.

    connect: makes a TCP connection
    """

    def __init__(self, keys: CurrentKeys, volume: Volume, rid: int, connect: Dial, log: Log) -> None:
        self._keys, self._volume, self._rid, self._connect, self._log = keys, volume, rid, connect, log
        self._stream: KeyedStream | None = None
        self._changing = trio.Lock()

    async def dial(self, address: SlotAddress, keepalive_ms: int) -> Connected:
        """Connect to a server, with the newest key that it has too.  Raises OSError, also if there is none.

        The mark of the server only chooses among our keys: a mount with keys never uses plain text.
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
        self._stream = KeyedStream(connected.stream, self._keys, ring.first_of(theirs or ()) or ring.keys[0])
        return connected._replace(stream=self._stream)

    async def check(self) -> None:
        """Raise ScoutfsError unless the present keys would admit a new mount."""
        await offload(_check, self._volume, self._keys.ring)

    async def change(
        self, path: str, to_member: Callable[[KeyRing], Awaitable[None]] | None, is_connected: Callable[[], bool]
    ) -> None:
        """Use the keys in the file at `path`.  Raises ScoutfsError, and changes nothing, if a mount would lose contact.

        Returns when the other hosts can know the new keys, or after `CHANGE_TIMEOUT`.

        to_member: passes keys to the member process, or raises ScoutfsError
        is_connected: returns True while a server has accepted this mount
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
            # a server learns the keys of a client when it connects
            was_connected, old, self._stream = is_connected(), self._stream, None
            if old is not None:
                await old.aclose()
            with trio.move_on_after(CHANGE_TIMEOUT):
                while was_connected and not (self._stream and is_connected()):
                    await trio.sleep(_POLL)
                while to_member is not None and not await offload(self._is_recorded, ring):
                    await trio.sleep(_POLL)

    def _ids_at(self, address: SlotAddress) -> tuple[int, ...] | None:
        """Return the key IDs of the member with an address, None if they cannot be read."""
        with contextlib.suppress(ScoutfsError, FormatError):
            quorum = read_quorum(self._volume)
            for slot, block in quorum.blocks.items():
                if block is not None and quorum.config.slots[slot] == address:
                    return block.key_ids
        return None

    def _is_recorded(self, ring: KeyRing) -> bool:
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
