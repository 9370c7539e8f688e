"""Fakes for tests of servers: a volume in memory with scripted quorum blocks, a recorded log, free TCP ports."""

import copy
import errno
import logging
import socket

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import BlockError
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, QuorumConfigStruct, SlotAddress, config_to_struct
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.server.trees.mounted_clients import RecordedNode, record
from scoutfs.storage.lease import Lease
from scoutfs.storage.volume import SUPER_OFFSET, Volume
from tests import images
from tests.memory import MemoryIO

RECORDED = "v2-3slot"


def memory_volume(name: str = RECORDED) -> Volume:
    """Open a recorded volume that is copied to memory."""
    io = MemoryIO({"/dev/meta": images.load(name, "meta"), "/dev/data": images.load(name, "data")})
    return Volume.open("/dev/data", "/dev/meta", io=io)


def record_mount(volume: Volume, rid: int, *, member: bool = True) -> None:
    """Record a mount like the server that accepts its first greeting."""
    change = QueuedChange(lambda current: record(current, RecordedNode(rid, member, SlotAddress("10.0.0.9", 50000))))
    OpenTransactions(volume).run([change])
    assert change.error is None


class FakeVolume:
    """New volume in memory with quorum blocks that tests set; a block may be an error."""

    metadata_path = "/dev/meta"
    data_path = "/dev/data"
    single_device = False

    def __init__(self, config: QuorumConfig) -> None:
        self.volume = memory_volume()
        self.meta, self.data = self.volume.meta, self.volume.data
        self.super, self.raise_generation = self.volume.super, self.volume.raise_generation
        self.super.raw.qconf = QuorumConfigStruct.parse(QuorumConfigStruct.build(config_to_struct(config)))
        self.meta.write(SUPER_OFFSET, self.super.build())
        self.fsid, self.fmt_vers, self.uuid = self.super.fsid, self.super.fmt_vers, self.super.uuid
        self.read_meta_blocks = self.volume.read_meta_blocks
        self.sample_data = self.volume.sample_data
        self.probe_writes = self.volume.probe_writes
        self.config = config
        self.blocks: dict[int, QuorumBlock | ScoutfsError | BlockError] = {
            slot: QuorumBlock(self.fsid, slot) for slot in config.slots
        }
        self.super_error: ScoutfsError | None = None
        self.reads = 0

    @property
    def blocked_for(self) -> float:
        return self.volume.blocked_for

    def under(self, lease: Lease) -> FakeVolume:
        leased = copy.copy(self)
        leased.meta, leased.data = self.meta.under(lease), self.data.under(lease)
        return leased

    def read_super(self) -> SuperBlock:
        if self.super_error is not None:
            raise self.super_error
        return self.volume.read_super()

    @property
    def quorum_config(self) -> QuorumConfig:
        return self.config

    def read_quorum_blocks(self, slots):
        self.reads += 1
        return {slot: self.blocks[slot] for slot in slots}

    def record(self, slot: int, event: Event, rid: int, term: int) -> None:
        block = self.blocks[slot]
        assert isinstance(block, QuorumBlock)
        self.blocks[slot] = block.updated(event, rid, term, 0)

    def elected(self, slot: int, rid: int, term: int) -> None:
        """Record that a member begins, is elected, and starts its server."""
        for event in (Event.BEGIN, Event.TERM, Event.ELECT, Event.FENCE):
            self.record(slot, event, rid, term)

    def break_block(self, slot: int) -> None:
        self.blocks[slot] = ScoutfsError("/dev/meta: reading: Input/output error", errno.EIO)


class RecordedLog:
    """Log that keeps its lines; `entries` are (level, text)."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, str]] = []

    def __call__(self, level: int, text: str) -> None:
        self.entries.append((level, text))

    @property
    def lines(self) -> list[str]:
        return [text for _, text in self.entries]

    @property
    def errors(self) -> list[str]:
        return [text for level, text in self.entries if level >= logging.ERROR]

    def has(self, fragment: str) -> bool:
        return any(fragment in text for text in self.lines)


def free_port(address: str = "127.0.0.1") -> int:
    """Return a free TCP port of `address`."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((address, 0))
        return sock.getsockname()[1]


def quorum_config(slots: int = 3) -> QuorumConfig:
    """Return slots 0.. at 127.0.1.x, each with a free port."""
    addresses = [f"127.0.1.{slot + 1}" for slot in range(slots)]
    return QuorumConfig(1, {slot: SlotAddress(address, free_port(address)) for slot, address in enumerate(addresses)})
