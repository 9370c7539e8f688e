"""The end of crashed nodes that no server can recover, because the slots must change first (spec 07 §4.5).

Their records, open transactions and intent logs stay as they are.  The next server reclaims them as after any crash.
"""

import errno
import time
from collections.abc import Collection

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.format.confirmations import spare_slot
from scoutfs.format.quorum import QuorumConfig
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.mounts import node_addresses
from scoutfs.storage import Device, questions
from scoutfs.storage.confirmations import confirm, confirmed
from scoutfs.storage.reservations.reservation_rules import Reserved
from scoutfs.tools.offline.super_blocks import mark_members_stopped, read_meta_super
from scoutfs.tools.quorum.volume import read_overview

_LEASE_END = 1.1 * LENGTH
"""Seconds after which a lease has expired, even on a host whose clock is slow."""


def recorded_nodes(device: Device, super_block: SuperBlock) -> dict[int, str]:
    """Return {rid: address} for all nodes that the volume records.  Raises ScoutfsError if a record is unreadable."""
    quorum = read_overview(device)
    for view in quorum.slots:
        if view.block is None:
            raise ScoutfsError(view.error, errno.EIO)
    clients = Btree(BlockReader(device, super_block.fsid), Root.of(super_block.raw.mounted_clients))
    return quorum.nodes(node_addresses(clients))


def refuse_living(device: Device, super_block: SuperBlock, nodes: dict[int, str]) -> None:
    """Raise ScoutfsError (EBUSY) unless all `nodes`, {rid: address}, have been asked and have shown no sign of life."""
    answers = questions.ask(device, nodes)
    for rid, has_answered in answers.items():
        if has_answered:
            text = f"node {rid:016x} at {nodes[rid]} is running, so the slots were not changed"
            raise ScoutfsError(f"{device.path}: {text}: unmount the volume on that host", errno.EBUSY)
    if answers.keys() != nodes.keys():
        text = "cannot ask whether the nodes are running, because the device refuses writes: check the storage"
        raise ScoutfsError(f"{device.path}: {text}", errno.EBUSY)
    _check_unchanged(device, super_block)


def end_nodes(device: Device, super_block: SuperBlock, rids: Collection[int], new: QuorumConfig) -> None:
    """Make sure that nodes which are taken for dead never write again, even if they were only paused.

    Raises ScoutfsError, with EBUSY if the volume turns out to be in use.

    new: the slots that the caller is about to write
    """
    old = super_block.quorum_config
    dead = dict.fromkeys([*confirmed(device, super_block.fsid, old), *rids])
    _confirm(device, super_block.fsid, old, dead)  # a paused node ends when it finds this
    # The next server removes the keys from a separate data device, before it gives the nodes' blocks to others.
    if device.visitor is not None and device.visitor.unit.read().reserved is Reserved.FOR_REGISTRANTS:
        device.visitor.exclude_others()
    mark_members_stopped(device, super_block)
    # A leader that finds its STOP renews no lease, neither its own nor those of its clients.
    time.sleep(_LEASE_END)
    _check_unchanged(device, super_block)
    if read_overview(device).members:
        raise _in_use(device)
    # The new slots may keep their confirmations in another block, even in one that was rewritten above.
    _confirm(device, super_block.fsid, new, dead)


def _confirm(device: Device, fsid: int, config: QuorumConfig, rids: Collection[int]) -> None:
    if spare_slot(config) is not None:  # otherwise the next server fences the nodes as usual
        confirm(device, fsid, config, rids)


def _check_unchanged(device: Device, super_block: SuperBlock) -> None:
    if read_meta_super(device).build() != super_block.build():
        raise _in_use(device)


def _in_use(device: Device) -> ScoutfsError:
    text = "a node has written to the volume meanwhile, so the slots were not changed"
    return ScoutfsError(f"{device.path}: {text}: unmount it on all hosts, and repeat the command", errno.EBUSY)
