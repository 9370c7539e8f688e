"""The recovery of a volume after a power cut, and the intent logs that it starts from."""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

from scoutfs.format.block import SUPER_BLKNO
from scoutfs.format.intent_log import LogArea, parse_log
from scoutfs.format.logs import LogTrees
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.intent_log import find_log
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.metadata.shared_trees.log_trees import is_finalized, is_open
from scoutfs.metadata.shared_trees.replay import replay
from scoutfs.metadata.shared_trees.replay_view import replay_in_memory
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.writer import BlockWriter
from scoutfs.server.requests import reclaim
from scoutfs.server.trees.mounted_clients import recorded_nodes
from scoutfs.storage.volume import Volume, read_super_block
from tests.client.power_cuts import Cut, Flush, LoggingIO, Write
from tests.memory import Image, MemoryIO


def recover(images: dict[str, Image], seed: int) -> tuple[list[Write | Flush], list[int]]:
    """Replay the intent log of each node and reclaim the node, as a server does after the fences.

    Returns the writes, and the number of records for each node that had any.

    seed: determines the order of the nodes and the seqs of new blocks, which no two recoveries of a volume may share
    """
    io = LoggingIO(images)
    volume = Volume.open("data", "meta", io=io)
    transactions = OpenTransactions(volume, new_seq=itertools.count(1 + seed * 1_000_000).__next__)

    def change(make: Callable[[ServerVolume], Any]) -> Any:
        queued = QueuedChange(make)
        transactions.run([queued])
        if queued.error is not None:
            raise queued.error
        return queued.result

    records = []
    for rid in sorted((node.rid for node in change(recorded_nodes)), reverse=bool(seed % 2)):
        if volume.has_intent_log:
            records.append(change(partial(replay, rid=rid)))
        while not change(partial(reclaim, rid=rid)):
            pass
    assert change(recorded_nodes) == []
    return io.log, [count for count in records if count]


def replayed_volume(volume: Volume) -> Volume:
    """Return a view of a volume in which its intent logs, if it has any, are replayed in memory."""
    replayed = replay_in_memory(volume.meta)
    assert not replayed.losses
    return Volume(replayed.meta, volume.data, read_super_block(replayed.meta), single_device=False)


class LogReader:
    """Reader of the intent logs in the cuts of one run, which parses the same pages only once."""

    def __init__(self) -> None:
        self._areas: dict[bytes, dict[LogArea, list[int]]] = {}
        """Results of `areas`, by superblock."""
        self._records: dict[tuple[LogArea, tuple[bytes, ...]], int] = {}
        """Number of records, by log and contents."""

    def pages(self, cut: Cut) -> list[int]:
        """Return the numbers of the metadata pages that belong to logs."""
        return [number for numbers in self.areas(cut).values() for number in numbers]

    def records(self, cut: Cut) -> tuple[int, ...]:
        """Return the number of records in each log, and assert that the cut has damaged none of the logs."""
        counts = []
        for area, numbers in self.areas(cut).items():
            pages = tuple(cut.page("meta", number) for number in numbers)
            if (area, pages) not in self._records:
                log = parse_log(area, pages)
                assert not log.damage, f"cut at {cut.place}: {log.damage}"
                self._records[area, pages] = len(log.records)
            counts.append(self._records[area, pages])
        return tuple(counts)

    def areas(self, cut: Cut) -> dict[LogArea, list[int]]:
        """Return the logs of the open transactions, with the numbers of their pages."""
        super_page = cut.page("meta", SUPER_BLKNO)
        if super_page not in self._areas:
            areas = log_areas(Volume.open("data", "meta", io=MemoryIO(cut.built())))
            self._areas[super_page] = {area: list(map(area.page_nr, range(area.pages))) for area in areas}
        return self._areas[super_page]


def log_areas(volume: Volume) -> list[LogArea]:
    """Return the intent logs of all open transactions."""
    if not volume.has_intent_log:
        return []
    writer = BlockWriter(BlockReader(volume.meta, volume.fsid), lambda: 0)
    all_trees = (LogTrees.parse(item.value) for item in tree_of(volume, volume.read_super().raw.logs_root).items())
    return [find_log(writer, trees) for trees in all_trees if is_open(trees) and not is_finalized(trees)]
