"""The server's working copy of the volume, which is committed by writing a new superblock (spec 04 §10)."""

import errno
import secrets
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

from construct import Container, ListContainer

from scoutfs.errors import ScoutfsError
from scoutfs.format.generation import GENERATION_TAG_BITS, Generation
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.btree import Root
from scoutfs.metadata.btree_writer import BtreeWriter
from scoutfs.metadata.free_extents import AllocatorRoot, FreeExtents
from scoutfs.metadata.shared_trees.allocator import ServerAllocator
from scoutfs.metadata.shared_trees.backup import BackupWriter
from scoutfs.metadata.shared_trees.watermarks import KERNEL_MODULE_TARGETS, AllocatorWatermarks
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.super_writes import stage
from scoutfs.storage.volume import SUPER_OFFSET

_FIELDS = ("fmt_vers", "flags", "inode_count", "next_ino", "volopt", "qconf", "total_meta_blocks", "total_data_blocks")
"""Fields of the superblock that are attributes of a `ServerVolume`."""

SEQ_MAX = 2**63 - 1
"""Largest valid sequence number."""


class SequenceNumbers:
    """Thread-safe counter for the sequence numbers of a server."""

    def __init__(self, last: int = 0) -> None:
        self.last = last
        """Last allocated sequence number."""
        self._lock = threading.Lock()

    def next(self) -> int:
        """Allocate a sequence number greater than all earlier ones."""
        with self._lock:
            self.last += 1
            return self.last

    def raise_to(self, number: int) -> None:
        """Ensure that future sequence numbers are greater than `number`.

        Raises ScoutfsError (EIO) if `number` is implausibly large.  It would be stored in the superblock permanently,
        and the volume would soon run out of sequence numbers.
        """
        if number > SEQ_MAX:
            text = f"sequence number {number} is impossibly large: check the volume with fsck.scoutfs(8)"
            raise ScoutfsError(text, errno.EIO)
        with self._lock:
            self.last = max(self.last, number)


class ServerVolume:
    """The volume's trees, free space and counters, including the server's uncommitted changes.

    `stable` is the last committed superblock, which is what clients read.  Changes become visible on `commit`.

    super_block: the superblock to start from
    new_seq: returns a random 64-bit number for each new block
    seqs: the sequence counter; it is advanced past the superblock's seq
    """

    def __init__(
        self,
        reader: BlockReader,
        super_block: SuperBlock,
        new_seq: Callable[[], int],
        targets: AllocatorWatermarks = KERNEL_MODULE_TARGETS,
        seqs: SequenceNumbers | None = None,
    ) -> None:
        raw = super_block.raw
        self.stable = super_block
        self.targets = targets
        self.seqs = SequenceNumbers() if seqs is None else seqs
        self.seqs.raise_to(raw.seq)
        self.fmt_vers: int = raw.fmt_vers
        self.flags: int = raw.flags
        self.inode_count: int = raw.inode_count
        self.next_ino: int = raw.next_ino
        self.volopt = raw.volopt
        self.qconf = raw.qconf
        self.total_meta_blocks: int = raw.total_meta_blocks
        self.total_data_blocks: int = raw.total_data_blocks
        self.writer = BlockWriter(reader, new_seq)
        self.failed_flushes: int | None = None
        """The value of `Health.failed_flushes` when work on this commit began.

        It is set only if other threads also flush the device.
        """
        self.allocator = ServerAllocator(self.writer, raw, targets)
        self.fs_root = self._tree(raw.fs_root)
        self.logs_root = self._tree(raw.logs_root)
        self.log_merge = self._tree(raw.log_merge)
        self.mounted_clients = self._tree(raw.mounted_clients)
        self.srch_root = self._tree(raw.srch_root)
        self.data_alloc = FreeExtents(self.writer, self.allocator, AllocatorRoot.of(raw.data_alloc))
        self.events = Counter[str]()
        """Increments to the node's statistics counters, applied when the commit succeeds."""
        self.raise_generation: Callable[[Generation], bool] = lambda generation: False
        """Hook for `Volume.raise_generation`.  A commit calls it when a node joins or leaves, or on request."""
        self.sample_data: Callable[[], bytes | None] = lambda: None
        """Hook for `Volume.sample_data`.  A commit calls it after it has advanced the generation."""
        self._backup: BackupWriter | None = None
        self._stable_block = b""
        """The bytes of `stable`, or none before the first commit."""
        self.owes_step = False
        """True if files have changed since the generation was last advanced, or the last attempt to advance failed."""
        self._is_step_due = False
        # Use one tag for all steps.  A failed commit may have reached the disk, so its retry must write the same
        # generation.
        self._tag = secrets.randbits(GENERATION_TAG_BITS)
        self.before_flush: Callable[[], None] = lambda: None
        """Callback that runs after a commit has written the server's blocks.  An exception aborts the commit."""

    @property
    def is_changed(self) -> bool:
        """True if there is anything to commit.  Allocating sequence numbers does not count as a change."""
        raw = self.stable.raw
        has_new_fields = any(getattr(self, name) != raw[name] for name in _FIELDS)
        return self.writer.dirty_bytes > 0 or has_new_fields or self._is_step_due

    def owe_step(self) -> None:
        """Note that files have changed, so that `advance_generation` makes a step.  This causes no commit."""
        self.owes_step = True

    def request_step(self) -> None:
        """Advance the generation with the next commit."""
        self._is_step_due = True

    def next_seq(self) -> int:
        """Allocate a sequence number greater than all earlier ones."""
        return self.seqs.next()

    def count_inodes(self, change: int) -> None:
        """Add `change` to the inode count.

        The count wraps around, as in the kernel module, so that deleting files works even if the count is too low.
        """
        self.inode_count = (self.inode_count + change) % 2**64

    def commit(self, clients: int) -> None:
        """Write all changes, followed by a superblock that refers to them and becomes the new `stable`.

        Blocks until everything is on stable storage.  On error, `stable` is unchanged and the changes remain pending.
        Raises NoBlocks if the volume is full, DeviceError, or an error from reading blocks.

        clients: number of nodes
        """
        device = self.writer.reader.device
        has_new_nodes = self.mounted_clients.root != Root.of(self.stable.raw.mounted_clients)
        # The nodes of an earlier server may have had blocks at the start, so look again whenever one leaves.
        renews_backup = has_new_nodes or not self._stable_block
        if renews_backup and self.allocator.backup_place is None:
            self.allocator.reserve_backup()
        self._open_backup()
        self.allocator.prepare(clients)
        self.writer.write()
        super_block = self._next_super()
        sample = None
        if self._is_step_due or has_new_nodes:
            self.owes_step = True
            generation = super_block.generation.next(self._tag)
            if self.raise_generation(generation):
                super_block.raw.id = generation.id
                sample = self.sample_data()
        data = super_block.build()
        stage(device, self._stable_block or self.stable.build(), data)
        self.before_flush()
        if renews_backup and self._backup is not None:
            self._backup.copy_blocks(data)
        device.flush(since=self.failed_flushes)
        self.write_super(data, sample)
        self._stable_block = data
        if super_block.generation != self.stable.generation:
            self.owes_step = False
        self._is_step_due = False
        self.stable = super_block
        self.allocator.swap(clients)

    def write_super(self, block: bytes, sample: bytes | None = None) -> None:
        """Durably write the superblock and its backup.  Raises DeviceError.

        sample: see `BackupWriter.write`
        """
        device = self.writer.reader.device
        if self._backup is None:
            device.write(SUPER_OFFSET, block, durable=True)
            return
        # One flush for both is faster than two durable writes.  If both are torn, the staging block completes them.
        failed_flushes = device.health.failed_flushes
        device.write(SUPER_OFFSET, block)
        self._backup.write(block, sample)
        device.flush(since=failed_flushes)

    def rewrite_super(self) -> None:
        """Make the last server's commit durable, before this one acknowledges it or builds on it.  Raises DeviceError.

        That server may have died before it wrote the backup or flushed, or in the middle of the superblock.  If its
        flush has failed, a page cache below us can return a superblock that it will never write, so another flush is
        not enough.
        """
        self.write_super(self.stable.build())
        self._open_backup()

    def _open_backup(self) -> None:
        if self._backup is None and self.allocator.backup_place is not None:
            self._backup = BackupWriter(self.writer.reader.device, self.allocator.backup_place, self.stable)

    def _next_super(self) -> SuperBlock:
        """Return a superblock that refers to the current trees."""
        raw = self.stable.raw.copy()
        raw.hdr = raw.hdr.copy()
        raw.hdr.seq += 1
        raw.seq = self.seqs.last
        raw.update({name: getattr(self, name) for name in _FIELDS})
        changed: dict[str, Any] = self.allocator.fields()
        changed["data_alloc"] = self.data_alloc.root.fields()
        for name in ("fs_root", "logs_root", "log_merge", "mounted_clients", "srch_root"):
            changed[name] = getattr(self, name).root.fields()
        raw.update(_as_parsed(changed))
        return SuperBlock(raw)

    def _tree(self, parsed: Any) -> BtreeWriter:
        return BtreeWriter(self.writer, self.allocator, Root.of(parsed))


def _as_parsed(fields: Any) -> Any:
    """Convert dicts and lists to the containers that parsing returns."""
    if isinstance(fields, dict):
        return Container({name: _as_parsed(value) for name, value in fields.items()})
    return ListContainer(map(_as_parsed, fields)) if isinstance(fields, list) else fields
