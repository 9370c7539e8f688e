"""Checks that a node and its devices belong to the running cluster (spec 07 §2.8).

Neither the UUID nor the server's acceptance proves this: a snapshot has the same UUID, and a server may accept a node
that it has already reclaimed.  The node therefore checks that its own devices show what the server has written.
"""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.generation import Generation
from scoutfs.format.keys import Key, Zone
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.metadata.btree import tree_of
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume, VolumeError, outdated_text, read_super_block


class NotRecorded(ScoutfsError):
    """Error raised if the server accepts a node that the metadata device has no record of.

    Either the node was fenced, or the device is a copy.
    """


class OutdatedDevice(ScoutfsError):
    """Error for a device that is an older copy of the real one, such as a snapshot."""


class Belonging:
    """Checks that the node `rid` belongs to the cluster.  Methods raise ScoutfsError if a device cannot be read.

    offload: runs a blocking function in a thread
    is_proved: True once any connection has passed all checks
    """

    def __init__(self, volume: Volume, rid: int, offload: Callable[..., Awaitable[Any]]) -> None:
        self._volume = volume
        self._rid = rid
        self._offload = offload
        self.is_proved = False
        self._is_data_checked = False
        """True if the data device has passed its check during this connection."""

    async def prove(self, slot: int, term: int, *, needs_step: bool) -> int:
        """Verify that this node uses the same devices as the server that accepted it; return the leader's rid.

        `slot` and `term` are the quorum slot and the election term of that server.

        Raises NotRecorded if the node has no record, and on the first connection OutdatedDevice if a device is an old
        copy.  Raises ScoutfsError if the server uses a different metadata device, or if the data device cannot be
        verified yet.

        needs_step: True if the server is expected to advance the generation
        """
        await self.check_record()
        leader = await self._offload(_check_server, self._volume, slot, term)
        # On a reconnect, leave the data device to `check_data`.  Even if it hangs, the node must report its locks.
        self._is_data_checked = False
        if not self.is_proved:
            generation = await self._offload(_check_data_device, self._volume)
            # A snapshot also has any generation that was written before we opened the device, so only a newer one is
            # proof.  None is needed if the server is our own, because it uses our devices.
            if needs_step and leader != self._rid and generation == self._volume.super.generation:
                text = "the leader cannot write to its data device, so this node cannot verify that it has the same one"
                raise ScoutfsError(f"{text}: check the storage of the leader's host", errno.EIO)
            self.is_proved = self._is_data_checked = True
        return int(leader)

    async def check_record(self) -> None:
        """Raise NotRecorded if the metadata device has no record of this node."""
        await self._offload(check_recorded, self._volume, self._rid)

    async def check_data(self) -> None:
        """Raise OutdatedDevice if the data device has been rolled back.  Call this before each lease renewal.

        If the device cannot be read, the next call tries again.  The node keeps its lease in that case, because
        programs would otherwise hang instead of getting the I/O error.
        """
        if not self._is_data_checked:
            with suppress(DeviceError, VolumeError):
                await self._offload(_check_data_device, self._volume)
                self._is_data_checked = True


def check_recorded(volume: Volume, rid: int) -> None:
    """Raise NotRecorded if the metadata device has no record of a node, or ScoutfsError if it cannot be read.

    The record exists from just before the node's first greeting is accepted until the node is reclaimed (spec 03 §3.2,
    §11 I6).  Does blocking I/O.
    """
    try:
        records = tree_of(volume, volume.read_super().raw.mounted_clients)
        record = records.lookup(Key(Zone.MOUNTED_CLIENT, rid).sort_bytes)
    except BlockError as error:
        raise ScoutfsError(f"{volume.metadata_path}: {error}", errno.EIO) from error
    if record is None:
        text = "the leader writes to another metadata device, so one of the two is a copy, such as a snapshot"
        remedy = "give all hosts the same devices, and mount a copy only with ro,norecovery"
        raise NotRecorded(f"{volume.metadata_path}: {text}: {remedy}", errno.ESTALE)


def _check_server(volume: Volume, slot: int, term: int) -> int:
    """Return the rid of the leader in `slot`, whose server claims to have been elected in `term`.

    Raises ScoutfsError if our metadata device does not show that election, which means that the server uses a different
    device.
    """
    block = volume.read_quorum_blocks([slot])[slot]
    if not isinstance(block, QuorumBlock):
        raise ScoutfsError(f"the block of slot {slot} cannot be read: {block}", errno.EIO)
    elect = block.event(Event.ELECT)
    if elect.term < term:
        text = f"its election in term {term} is not recorded on {volume.metadata_path}, so one host has a copy"
        raise ScoutfsError(f"{text}, such as a snapshot: compare the devices of both hosts", errno.ESTALE)
    return elect.rid


def _check_data_device(volume: Volume) -> Generation:
    """Return the volume's generation.  Raises OutdatedDevice if the devices disagree, ScoutfsError on a read error."""
    # The order matters.  A server writes each generation to the data device first, so a data device that is read
    # second can only lag behind if it is an old copy.
    meta_super = volume.read_super()
    data_super = read_super_block(volume.data)
    text = outdated_text(volume.meta, meta_super, volume.data, data_super)
    if text:
        raise OutdatedDevice(text, errno.ESTALE)
    return meta_super.generation
