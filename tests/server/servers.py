"""Server and clients that change metadata on devices in memory, with a record of all writes for crash tests."""

import itertools
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from scoutfs.format.block import Magic, Ref
from scoutfs.format.extent import Extent, free_extent_keys
from scoutfs.format.hashes import bloom_bits
from scoutfs.format.keys import InodeIndexType, Key, Zone
from scoutfs.format.logs import LogTrees, bloom_set
from scoutfs.fsck.check import check_volume
from scoutfs.fsck.kinds import Severity
from scoutfs.fsck.links import Links
from scoutfs.locks.ranges import index_lock
from scoutfs.metadata.allocator import (
    DATA_FILL_LOW,
    DATA_FILL_TARGET,
    META_FILL_LOW,
    META_FILL_TARGET,
    ListAllocator,
)
from scoutfs.metadata.block_lists import BlockList, ListHead
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY, NO_ROOT, Btree, Root
from scoutfs.metadata.btree_freeing import free_blocks
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents, move_extents
from scoutfs.metadata.merge import merge
from scoutfs.metadata.shared_trees import allocator as server_allocator
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.writer import BlockWriter, RawBlock
from scoutfs.storage import Device
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import SUPER_OFFSET, read_super_block
from tests.memory import PAGE, Image, MemoryIO
from tests.metadata.writing import columns

DATA_BLOCKS = 1 << 24
LOCK = index_lock(InodeIndexType.META_SEQ, 0)

_STRUCTURE = ("BLOCK", "DATA", "TREE", "LIST", "ALLOC", "FREE", "SUPER", "LOG", "BLOOM", "MERGE", "ITEM", "SRCH")
"""Prefixes of damage that these volumes must not have.  Their items do not describe valid files."""


class Recording(MemoryIO):
    """Devices in memory; `log` has (offset, bytes) for each write to "meta", and None for each flush.

    The `fails_at`-th write or flush from now on fails.
    """

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.log: list[tuple[int, bytes] | None] = []
        self.fails_at = 0

    def _step(self) -> None:
        if self.fails_at:
            self.fails_at -= 1
            if not self.fails_at:
                raise OSError(5, "Input/output error")

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self._step()
        if self._opened[fd] == "meta":
            self.log.append((offset, bytes(buffer)))
        count = super().pwrite(fd, buffer, offset, durable=durable)
        if durable:
            self.log.append(None)
        return count

    def flush(self, fd):
        self._step()
        self.log.append(None)


@contextmanager
def other_software() -> Iterator[None]:
    """Make servers allocate exactly as in spec 04 §6, like the kernel module and version 0.3.0."""
    with patch.object(server_allocator, "places", lambda total: iter(())):
        yield


def new_volume(meta_blocks: int) -> dict[str, Image]:
    """Return both devices of a new volume."""
    images = {"meta": Image(meta_blocks << 16), "data": Image(DATA_BLOCKS << 12)}
    io = MemoryIO(images)
    with Device.open("meta", writable=True, io=io) as meta, Device.open("data", writable=True, io=io) as data:
        write_volume(meta, data, NewVolume(0x5C0FF5, bytes(16), 0, 2, meta_blocks, DATA_BLOCKS, {}))
    return images


def damage(images: dict[str, Image]) -> list[str]:
    """Return the structural errors of a volume."""
    io = MemoryIO(images)
    # the items are no valid files: otherwise each check would walk again to find all that is wrong with them
    with Device.open("meta", io=io) as meta, patch.object(Links, "agree", property(lambda links: links.srch.agrees)):
        report = check_volume(meta, None).report
    return [
        finding.text
        for finding in report.findings()
        if finding.kind.severity is Severity.ERROR and finding.kind.name.startswith(_STRUCTURE)
    ]


class Cluster:
    """Server and its clients by rid."""

    def __init__(self, images: dict[str, Image], seed: int = 0) -> None:
        self.images = images
        self.io = Recording(images)
        self.meta = Device.open("meta", writable=True, io=self.io)
        self.random = random.Random(seed)
        self._seqs = itertools.count(1 + seed * 1_000_000)
        self.server = ServerVolume(self._reader(), read_super_block(self.meta), self._seqs.__next__)

    def _reader(self) -> BlockReader:
        super_block = read_super_block(self.meta)
        return BlockReader(self.meta, super_block.fsid)

    def commit(self) -> None:
        """Commit the changes of the server."""
        self.server.commit(3)

    def log_trees(self, rid: int) -> Any:
        """Return the parsed item of a client, a new one if there is none."""
        item = next(self.server.logs_root.items(_log_key(rid, 0), _log_key(rid, 1 << 32)), None)
        if item is not None:
            return LogTrees.parse(item.value)
        parsed = LogTrees.parse(bytes(LogTrees.sizeof()))
        parsed.rid, parsed.nr = rid, 1
        return parsed

    def _store(self, parsed: Any) -> None:
        self.server.logs_root.force(_log_key(parsed.rid, parsed.nr), LogTrees.build(parsed))

    def open(self, rid: int) -> None:
        """Open a transaction of a client (spec 04 §11.1, steps 6 to 11)."""
        server, parsed = self.server, self.log_trees(rid)
        avail, freed = (BlockList(ListHead.of(parsed[name])) for name in ("meta_avail", "meta_freed"))
        data = [self._extents(server.writer, server.allocator, parsed[name]) for name in ("data_avail", "data_freed")]
        server.allocator.take_back(freed)
        server.allocator.fill(avail, META_FILL_LOW, META_FILL_TARGET)
        if data[1].total_len:
            move_extents(server.data_alloc, data[1], data[1].total_len, server.allocator, budget=250)
        if data[0].total_len < DATA_FILL_LOW:
            move_extents(data[0], server.data_alloc, DATA_FILL_TARGET, server.allocator)
        parsed.get_trans_seq = server.next_seq()
        _put(parsed, meta_avail=avail.head, meta_freed=freed.head, data_avail=data[0].root, data_freed=data[1].root)
        self._store(parsed)

    def transaction(self, rid: int, majors: list[int]) -> None:
        """Write index items and allocate data in a client, and commit at the server (spec 04 §9.3, §11.2)."""
        parsed = self.log_trees(rid)
        writer = BlockWriter(self._reader(), self._seqs.__next__)
        heads = (ListHead.of(parsed[name]) for name in ("meta_avail", "meta_freed"))
        allocator = ListAllocator(writer, *heads, self.meta.size >> 16)
        tree = BtreeWriter(writer, allocator, Root.of(parsed.item_root))
        ref = Ref(**{name: parsed.bloom_ref[name] for name in ("blkno", "seq")})
        bloom = RawBlock(Magic.BLOOM, writer.read(ref, Magic.BLOOM, "bloom block") if ref.blkno else None)
        ref = writer.replace(ref, bloom, allocator)
        bloom_set(bloom.data, bloom_bits(LOCK.start.build()))
        tree.insert_list(columns((index_key(major), parsed.get_trans_seq, 0, b"") for major in sorted(set(majors))))
        avail, freed = (self._extents(writer, allocator, parsed[name]) for name in ("data_avail", "data_freed"))
        for _ in range(3):
            freed.insert(avail.allocate(self.random.randrange(1, 3000)))
        avail_head, freed_head = allocator.prepare()
        writer.write()
        self.meta.flush()
        _put(parsed, meta_avail=avail_head, meta_freed=freed_head, data_avail=avail.root, data_freed=freed.root)
        parsed.item_root, parsed.bloom_ref = tree.root.fields(), ref._asdict()
        parsed.commit_trans_seq = parsed.max_item_seq = parsed.get_trans_seq
        self._store(parsed)

    def merge(self, rid: int) -> None:
        """Merge the log tree of a client into the file system tree, free it, and give the client a new one."""
        server, parsed = self.server, self.log_trees(rid)
        root = Root.of(parsed.item_root)
        if not root.height:
            return
        inputs = [Btree(server.writer, root)]
        assert merge(server.fs_root, inputs, FIRST_KEY, LAST_KEY, subtree=False) is None
        assert free_blocks(server.writer, server.allocator, root, FIRST_KEY, 400) == LAST_KEY
        server.allocator.exchange(0, [parsed.bloom_ref.blkno])
        parsed.item_root, parsed.bloom_ref = NO_ROOT.fields(), {"blkno": 0, "seq": 0}
        server.logs_root.delete(_log_key(rid, parsed.nr))
        parsed.nr += 1
        self._store(parsed)

    def _extents(self, writer: BlockWriter, allocator: Any, parsed: Any) -> FreeExtents:
        return FreeExtents(writer, allocator, AllocatorRoot.of(parsed))

    def work(self) -> None:
        """Run transactions of two clients, and merge their log trees, with commits in between."""
        for rid in (1, 2):
            self.open(rid)
        self.commit()
        for rid in (1, 2):
            self.transaction(rid, [self.random.randrange(1024) for _ in range(300)])
        self.commit()
        for rid in (1, 2):  # in one commit, see spec 04 §11.3
            self.merge(rid)
        self.commit()


def index_key(major: int) -> bytes:
    """Return the key of an index item."""
    return Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, major, 5).sort_bytes


def crashes(base: Image, log: list[tuple[int, bytes] | None], seed: int) -> Iterator[tuple[int, Image]]:
    """Yield possible contents of a device after a crash at each position of a log.

    Writes since the last flush may be complete, missing or partial, except the super block, which has only one page.
    """
    rng = random.Random(seed)
    stable, pending = base.copy(), list[tuple[int, bytes]]()
    for place, entry in enumerate([*log, None]):
        image = stable.copy()
        for offset, data in rng.sample(pending, rng.randint(0, len(pending))):
            pages = range(0, len(data), PAGE)
            for start in pages if rng.random() < 0.5 else rng.sample(pages, rng.randint(0, len(pages))):
                image.write(offset + start, data[start : start + PAGE])
        yield place, image
        if entry is None:
            for offset, data in pending:
                stable.write(offset, data)
            pending.clear()
        else:
            pending.append(entry)


def super_seq(image: Image) -> int:
    """Return the version of the super block."""
    return int.from_bytes(image.read(SUPER_OFFSET + 16, 8), "little")


def _put(parsed: Any, **roots: ListHead | AllocatorRoot) -> None:
    for name, root in roots.items():
        parsed[name] = root.fields()


def _log_key(rid: int, nr: int) -> bytes:
    return Key(Zone.LOG_TREES, rid, 0, nr).sort_bytes


def fragment(extents: FreeExtents, pieces: int, length: int) -> None:
    """Leak all free blocks of a tree, except for `pieces` separate extents of `length` blocks."""
    start = extents.largest().start
    while extents.total_len:
        extents.allocate(extents.total_len)
    found = (Extent(start + 2 * length * number, length) for number in range(pieces))
    keys = sorted(key.sort_bytes for extent in found for key in free_extent_keys(extent))
    extents.tree.insert_list(columns((key, 0, 0, b"") for key in keys))
    extents.total_len = pieces * length
