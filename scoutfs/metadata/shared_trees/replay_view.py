"""The replay of intent logs in memory, for tools and mounts that read a volume without a server (spec 07 §13.7)."""

import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.intent_log import LogArea, ParsedLog, Record
from scoutfs.format.logs import LogTrees
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Btree, Root
from scoutfs.metadata.intent_log import find_log, read_log
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.metadata.shared_trees.log_trees import is_finalized, is_open
from scoutfs.metadata.shared_trees.replay import replay
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.device import Device
from scoutfs.storage.overlay import Draft
from scoutfs.storage.super_writes import read_whole
from scoutfs.storage.volume import SUPER_OFFSET, Volume

UNKNOWN_NODES = 0
"""The rid that stands for the nodes whose log trees cannot be read."""


@dataclass
class Logs:
    """The contents of all intent logs of a volume.

    records: by rid, the records up to the end of the log or the first damage; nodes without any are omitted
    losses: by rid, the reason why all or part of a log cannot be read.
    tags: by rid, the `LogArea.tag` of each lost log whose place is unknown
    blocks: the 64 KiB blocks of the logs that have records or are damaged
    """

    records: dict[int, list[Record]] = field(default_factory=dict)
    losses: dict[int, str] = field(default_factory=dict)
    tags: dict[int, int] = field(default_factory=dict)
    blocks: set[int] = field(default_factory=set)

    def read(self, meta: Device, area: LogArea) -> None:
        """Add the log in `area`."""
        log = _read_settled(meta, area)
        if log.damage:
            self.losses[area.rid] = log.damage
        if log.records:
            self.records[area.rid] = log.records
        if log.damage or log.records:
            self.blocks.update(area.blknos)


@dataclass
class Replayed:
    """The result of `replay_in_memory`.

    meta: the metadata device as a server would leave it after the replays
    records: by rid, the number of records that were replayed; nodes without any are omitted
    losses: `Logs.losses`, and the reasons why the commits of other logs have failed
    """

    meta: Draft
    records: dict[int, int] = field(default_factory=dict)
    losses: dict[int, str] = field(default_factory=dict)

    def loss_texts(self) -> dict[int, str]:
        """Return a message for each of the `losses`, by rid."""
        return loss_texts(self.meta.path, self.losses)


def loss_texts(path: str, losses: Mapping[int, str]) -> dict[int, str]:
    """Return, by rid, a message that names the node, the cause and the consequence of a loss on the device `path`."""
    texts = {}
    for rid, reason in losses.items():
        node = f"node {rid:016x}" if rid else "a node"
        cause = reason.removeprefix(f"{path}: ")
        effect = "what it synced in its last seconds may be missing"
        texts[rid] = f"the intent log of {node} cannot be replayed ({cause}), so {effect}"
    return texts


def replay_in_memory(meta: Device) -> Replayed:
    """Replay the intent logs of all nodes with the server's own code, without writing to the device.

    A damaged log is replayed up to the damage.  If a server commits, now or later, the volume is in use and needs no
    replay.  The result then shows the device as it is, and so it does if the superblock is damaged.  Raises
    DeviceError if the superblock cannot be read.
    """
    block = meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    replayed = Replayed(Draft(meta, SUPER_OFFSET, block))
    try:
        super_block = SuperBlock.parse(read_whole(meta))
    except BlockError:
        return replayed
    if not super_block.may_have_records:
        return replayed
    volume = _MetadataOnly(replayed.meta, replayed.meta, super_block, single_device=False, is_whole=False)
    logs = read_logs(meta, super_block)
    replayed.losses = logs.losses
    changes = {rid: QueuedChange(partial(replay, rid=rid, accepts_loss=True)) for rid in logs.records}
    try:
        if changes:
            OpenTransactions(volume).run(changes.values())
    except ScoutfsError as error:
        replayed.meta.pages.clear()
        for change in changes.values():
            change.error = error
    for rid, change in changes.items():
        if change.error is not None:
            replayed.losses[rid] = str(change.error)
        elif change.result:
            replayed.records[rid] = change.result
    if not replayed.meta.is_current():
        return Replayed(replayed.meta)
    return replayed


class _MetadataOnly(Volume):
    """A volume whose data device is not available."""

    def read_data_blocks(self) -> int:
        """Return the number of 4 KiB data blocks in the superblock, without comparing it with a device."""
        return self.super.total_data_blocks


def read_logs(meta: Device, super_block: SuperBlock) -> Logs:
    """Read the intent logs of all open transactions, whether or not the superblock has the mark."""
    reader = BlockReader(meta, super_block.fsid)
    writer = BlockWriter(reader, partial(secrets.randbits, 64))
    logs = Logs()
    for trees in _open_transactions(reader, super_block, logs.losses):
        try:
            area = find_log(writer, trees)
        except ScoutfsError as error:
            logs.losses[trees.rid] = str(error)
            logs.tags[trees.rid] = trees.meta_avail.ref.seq
        else:
            logs.read(meta, area)
    return logs


def _open_transactions(reader: BlockReader, super_block: SuperBlock, losses: dict[int, str]) -> Iterator[Any]:
    """Yield the parsed `LogTrees` of each open transaction.  Add damage that may hide others to `losses`."""
    try:
        for item in Btree(reader, Root.of(super_block.raw.logs_root)).items():
            if len(item.value) != LogTrees.sizeof():
                losses[UNKNOWN_NODES] = str(wrong_size(reader.device.path, item.key, item.value, LogTrees.sizeof()))
                continue
            trees = LogTrees.parse(item.value)
            if is_open(trees) and not is_finalized(trees):
                yield trees
    except ScoutfsError as error:
        losses[UNKNOWN_NODES] = str(error)


def _read_settled(meta: Device, area: LogArea) -> ParsedLog:
    """Read a log that a running node may still be writing.

    The node may write two records after we have read the place of the first and before we read that of the second.
    This looks like damage, but the next read finds the first record.  So damage is real only if the log has not grown.
    """
    log = read_log(meta, area)
    while log.damage:
        earlier = log
        log = read_log(meta, area)
        if len(log.records) <= len(earlier.records):
            break
    return log
