"""Proof that a node and its devices belong to the running cluster (spec 07 §2.8).

A snapshot has the right UUID, and a server may accept a node that it has reclaimed.  So the node looks itself, on its
own devices, for what the server has written to the real ones.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.keys import Key, Zone
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.format.superblock import Generation
from scoutfs.metadata.btree import tree_of
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume, VolumeError, outdated_text, read_super_block


class NotRecorded(ScoutfsError):
    """The metadata device has no record of a node that a server has accepted: it was fenced, or this is a copy."""


class OutdatedDevice(ScoutfsError):
    """One device of the node is an earlier copy, such as a snapshot."""


class Belonging:
    """Checks of the node `rid`.  They raise ScoutfsError if a device cannot be read.

    offload: runs a blocking function in a thread
    is_proved: True once a connection has passed all checks
    """

    def __init__(self, volume: Volume, rid: int, offload: Callable[..., Awaitable[Any]]) -> None:
        self._volume = volume
        self._rid = rid
        self._offload = offload
        self.is_proved = False
        self._is_data_checked = False
        """True if the data device has passed its check during this connection."""

    async def prove(self, slot: int, term: int, *, needs_step: bool) -> int:
        """Check a connection that the server of `term` in `slot` has accepted, and return the rid of that leader.

        Raises NotRecorded, at the first connection also OutdatedDevice, and ScoutfsError if the server writes to
        another metadata device, or if there is no proof yet.

        needs_step: True if the node will write, and the server is of a kind that advances the generation
        """
        await self.check_record()
        leader = await self._offload(_check_server, self._volume, slot, term)
        # Later connections leave the data device to `check_data`: if it hangs, the node still has to report its locks.
        self._is_data_checked = False
        if not self.is_proved:
            generation = await self._offload(_check_data_device, self._volume)
            # a snapshot has every generation from before it was opened; our own server has our devices
            if needs_step and leader != self._rid and generation == self._volume.super.generation:
                text = "the leader cannot write to its data device, so this node cannot verify that it has the same one"
                raise ScoutfsError(f"{text}: check the storage of the leader's host", errno.EIO)
            self.is_proved = self._is_data_checked = True
        return int(leader)

    async def check_record(self) -> None:
        """Raise NotRecorded if the metadata device does not record the node."""
        await self._offload(check_recorded, self._volume, self._rid)

    async def check_data(self) -> None:
        """Raise OutdatedDevice if the data device has become an earlier copy; call this before each lease.

        A device that cannot be read is checked again at the next call.  It does not cost the node its lease, because
        programs would then hang instead of getting the error.
        """
        if not self._is_data_checked:
            with suppress(DeviceError, VolumeError):
                await self._offload(_check_data_device, self._volume)
                self._is_data_checked = True


def check_recorded(volume: Volume, rid: int) -> None:
    """Raise NotRecorded unless the metadata device records a node, and ScoutfsError if that cannot be read.  Blocks.

    A node has a record from before its first greeting is accepted until it is reclaimed (spec 03 §3.2, §11 I6).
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
    """Return the rid of the leader in a slot, whose server has answered with `term`.

    Raises ScoutfsError if the metadata device does not show that election: then the server writes to another one.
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
    """Return the generation.  Raises OutdatedDevice unless both devices match, ScoutfsError if one cannot be read."""
    # in this order: a server writes each generation to the data device first
    meta_super = volume.read_super()
    data_super = read_super_block(volume.data)
    if text := outdated_text(volume.meta, meta_super, volume.data, data_super):
        raise OutdatedDevice(text, errno.ESTALE)
    return meta_super.generation
