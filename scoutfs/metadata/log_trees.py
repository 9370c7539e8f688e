"""Reading of log trees, which hold the items that nodes have written since the last merge (spec 04 §1.3, §7)."""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from scoutfs.format.block import Magic, Ref
from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import LogMergeStatus, LogTreesFlag, bloom_has
from scoutfs.metadata.blocks import BlockReader, DamagedBlock
from scoutfs.metadata.btree import Btree, Root, TreeItem

_LOG_TREES = struct.Struct("<64xQQB7xQQ80x88s168xQQQQ")
"""Layout of the `LogTrees` fields that readers need: item root, bloom ref, srch file, finalize_seq, rid, nr, flags."""

_FIRST_STATUS = Key(Zone.LOG_MERGE_STATUS).sort_bytes
_STATUS_SIZE = LogMergeStatus.sizeof()


class LogTree(NamedTuple):
    """Fields of a `LogTrees` record that readers need.  `srch_file` is the raw 88-byte `SrchFile`."""

    rid: int
    nr: int
    item_root: Root
    bloom_ref: Ref
    srch_file: bytes
    finalized: bool
    finalize_seq: int

    def may_hold(self, blocks: BlockReader, bits: Sequence[int]) -> bool:
        """Return True unless the bloom filter proves that the tree has no items for the lock with these hash bits.

        Raises StaleBlockError or DeviceError.
        """
        if not self.bloom_ref.blkno:
            return True
        return bloom_has(blocks.read(self.bloom_ref, Magic.BLOOM, "bloom block"), bits)


def read_log_trees(blocks: BlockReader, logs_root: Root) -> tuple[LogTree, ...]:
    """Return all log trees under `logs_root`, sorted by rid and nr.  Passes on errors from `Btree`."""
    return parse_log_trees(blocks.device.path, Btree(blocks, logs_root).items())


def parse_log_trees(path: str, items: Iterable[TreeItem]) -> tuple[LogTree, ...]:
    """Decode `LogTrees` items.  Raises DamagedBlock, with the device's `path` in the message, for an invalid one."""
    trees = []
    for key, _, _, value in items:
        if len(value) != _LOG_TREES.size:
            raise wrong_size(path, key, value, _LOG_TREES.size)
        blkno, seq, height, bloom_blkno, bloom_seq, srch_file, finalize_seq, rid, nr, flags = _LOG_TREES.unpack(value)
        root = Root(Ref(blkno, seq), height)
        bloom = Ref(bloom_blkno, bloom_seq)
        finalized = bool(flags & LogTreesFlag.FINALIZED)
        trees.append(LogTree(rid, nr, root, bloom, srch_file, finalized, finalize_seq))
    return tuple(trees)


def read_merge_seq(blocks: BlockReader, log_merge: Root) -> int:
    """Return the seq of the log merge in progress, or 0 if there is none.  Passes on errors from `Btree`."""
    item = Btree(blocks, log_merge).lookup(_FIRST_STATUS)
    if item is None:
        return 0
    if len(item.value) != _STATUS_SIZE:
        raise wrong_size(blocks.device.path, item.key, item.value, _STATUS_SIZE)
    return int(LogMergeStatus.parse(item.value).seq)


def wrong_size(path: str, key: bytes, value: bytes, expected: int) -> DamagedBlock:
    """Return the exception for an item on the device `path` whose value has the wrong size."""
    text = f"a value of {len(value)} bytes, expected {expected}"
    return DamagedBlock(f"{path}: item {Key.from_sort_bytes(key)}: {text}")
