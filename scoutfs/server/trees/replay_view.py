"""The replay of intent logs in memory, for tools and mounts that read a volume without a server (spec 07 §13.7)."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from functools import partial

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.logs import LogTrees
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.intent_log import find_log, read_log
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.writer import BlockWriter
from scoutfs.server.trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.server.trees.log_trees import is_finalized, is_open
from scoutfs.server.trees.replay import replay
from scoutfs.storage.device import Device
from scoutfs.storage.overlay import Draft
from scoutfs.storage.volume import SUPER_OFFSET, Volume


@dataclass
class Replayed:
    """The result of `replay_in_memory`.

    meta: the metadata device as a server would leave it after the replays
    records: by rid, the number of records that were replayed; nodes without any are omitted
    losses: by rid, the reason why all or part of a log could not be replayed.  Rid 0 stands for unknown nodes.
    """

    meta: Draft
    records: dict[int, int] = field(default_factory=dict)
    losses: dict[int, str] = field(default_factory=dict)


def replay_in_memory(meta: Device) -> Replayed:
    """Replay the intent logs of all nodes with the server's own code, without writing to the device.

    A damaged log is replayed up to the damage.  If a server commits, now or later, the volume is in use and needs no
    replay.  The result then shows the device as it is, and so it does if the superblock is damaged.  Raises
    DeviceError if the superblock cannot be read.
    """
    block = meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    replayed = Replayed(Draft(meta, SUPER_OFFSET, block))
    try:
        super_block = SuperBlock.parse(block)
    except BlockError:
        return replayed
    if not (super_block.has_intent_log and super_block.raw.mounted_clients.ref.blkno):
        return replayed
    volume = Volume(replayed.meta, replayed.meta, super_block, single_device=False, is_whole=False)
    try:
        rids = _nodes_with_records(volume, replayed.losses)
    except ScoutfsError as error:
        replayed.losses[0] = str(error)
        rids = []
    for rid in rids:
        change = QueuedChange(partial(replay, rid=rid, accepts_loss=True))
        try:
            OpenTransactions(volume).run([change])
        except ScoutfsError as error:
            change.error = error
        if change.error is not None:
            replayed.losses[rid] = str(change.error)
        elif change.result:
            replayed.records[rid] = change.result
    if not replayed.meta.is_current():
        return Replayed(replayed.meta)
    return replayed


def _nodes_with_records(volume: Volume, losses: dict[int, str]) -> list[int]:
    """Return the nodes whose logs have records, and add those whose logs are damaged to `losses`."""
    reader = BlockReader(volume.meta, volume.fsid)
    writer = BlockWriter(reader, partial(secrets.randbits, 64))
    rids = []
    for item in Btree(reader, Root.of(volume.super.raw.logs_root)).items():
        if len(item.value) != LogTrees.sizeof():
            raise wrong_size(volume.meta.path, item.key, item.value, LogTrees.sizeof())
        trees = LogTrees.parse(item.value)
        if is_finalized(trees) or not is_open(trees):
            continue
        try:
            area = find_log(writer, trees)
        except ScoutfsError as error:
            losses[trees.rid] = str(error)
            continue
        log = read_log(volume.meta, area)
        if log.damage:
            log = read_log(volume.meta, area)  # a running node may have filled the gap while we read past it
        if log.damage:
            losses[trees.rid] = log.damage
        if log.records:
            rids.append(trees.rid)
    return rids
