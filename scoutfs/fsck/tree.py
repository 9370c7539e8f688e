"""Traversal of a B-tree that checks every block (spec 04 §3) and yields the readable items in order."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from scoutfs.format.block import BlockError, Magic, Ref
from scoutfs.format.btree import MAX_HEIGHT, BlockItem, ItemBlock, ItemFlag, read_items
from scoutfs.format.btree_check import check_items
from scoutfs.format.keys import ORPHAN_TYPE, QUOTA_RULE_TYPE, FsType, InodeIndexType, Key, SrchType, Zone
from scoutfs.fsck.blocks import Blocks
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.text import key_text

_KINDS: Mapping[str, Kind] = frozendict(
    {
        "range": Kind.TREE_KEY_RANGE,
        "uniqueness": Kind.TREE_KEY_TWICE,
        "flags": Kind.TREE_ITEM_FLAGS,
        "pad": Kind.TREE_PADDING,
        "avl link": Kind.TREE_AVL,
        "avl parent": Kind.TREE_AVL,
        "avl order": Kind.TREE_AVL,
        "avl balance": Kind.TREE_AVL_HEIGHT,
        "avl height": Kind.TREE_AVL_HEIGHT,
        "total_item_bytes": Kind.TREE_ITEM_BYTES,
        "mid_free_len": Kind.TREE_FREE_SPACE,
        "item hash": Kind.TREE_HASH,
        "val_off": Kind.TREE_VALUES,
        "ref": Kind.TREE_ITEMS,
    }
)
_DELETION = int(ItemFlag.DELETION)
_MADE_BY_MKFS_MAX = 2
"""Maximum number of items in a leaf written by mkfs; the AVL heights in such leaves are wrong (spec 04 §16.2)."""


@dataclass(frozen=True, slots=True)
class TreeRules:
    """Rules for the items of a tree.

    name: name of the tree in findings
    problem_of: validator that returns None for a valid item, `FOREIGN` if its key does not belong in the tree, or a
        message if its value has the wrong length
    deletions: True if the tree may contain tombstones
    """

    name: str
    problem_of: Callable[[BlockItem], str | None]
    deletions: bool = False


FOREIGN = "foreign"

_USED: Mapping[tuple[int, int], str] = frozendict(
    {
        (Zone.INODE_INDEX, InodeIndexType.META_SEQ): "second third",
        (Zone.INODE_INDEX, InodeIndexType.DATA_SEQ): "second third",
        (Zone.ORPHAN, ORPHAN_TYPE): "second",
        (Zone.QUOTA, QUOTA_RULE_TYPE): "second third",
        (Zone.XATTR_TOTL, 0): "first second third",
        (Zone.FS, FsType.INODE): "first",
        (Zone.FS, FsType.DIRENT): "first second third",
        (Zone.FS, FsType.READDIR): "first second",
        (Zone.FS, FsType.LINK_BACKREF): "first second third",
        (Zone.FS, FsType.SYMLINK): "first second",
        (Zone.FS, FsType.DATA_EXTENT): "first second third",
        (Zone.LOG_TREES, 0): "first second",
        (Zone.MOUNTED_CLIENT, 0): "first",
        (Zone.SRCH, SrchType.LOG): "second",
        (Zone.SRCH, SrchType.BLOCKS): "second third",
        (Zone.SRCH, SrchType.PENDING): "second",
        (Zone.SRCH, SrchType.BUSY): "second third",
        (Zone.FREE_EXTENT_BLKNO, 0): "first second",
        (Zone.FREE_EXTENT_ORDER, 0): "first second third",
        (Zone.LOG_MERGE_STATUS, 0): "",
        (Zone.LOG_MERGE_REQUEST, 0): "first second",
        (Zone.LOG_MERGE_COMPLETE, 0): "first",
        (Zone.LOG_MERGE_FREEING, 0): "first",
    }
)
"""The fields that each key type uses. The others must be zero, or lookups miss the item (spec 04 §1.4, 06 §1.1)."""
_UNUSED = frozendict(
    {
        (int(zone), int(type_)): tuple(
            Key._fields.index(name) for name in ("first", "second", "third", "fourth") if name not in used.split()
        )
        for (zone, type_), used in _USED.items()
    }
)
"""The indexes in a `Key` of the fields that must be zero, by zone and type."""


def is_misplaced(key: Key) -> bool:
    """Return True if an unused field of `key` is nonzero, which would make lookups miss the item."""
    unused = _UNUSED.get((key.zone, key.type))
    if unused is None:
        # Merge ranges use the keys of arbitrary items.
        return bool(key.type) and key.zone > Zone.FS and key.zone not in (Zone.SRCH, Zone.LOG_MERGE_RANGE)
    for index in unused:  # noqa: SIM110 - a generator would triple the cost for each item
        if key[index]:
            return True
    return False


class Walker:
    """B-tree walker that skips corrupt blocks and records the key ranges that they make unreadable."""

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = blocks
        self._report = blocks.report
        self.lost: list[tuple[Key, Key]] = []
        """First and last key of each unreadable range; the caller clears the list."""
        self.damaged: list[tuple[Key, Key]] = []
        """Key ranges, as (first, last), of unreadable leaves and of unusable items."""
        self.unusable: set[int] = set()
        """Numbers of the blocks that are unreadable, or that contain keys outside the range given by their parent."""

    def items(self, root: Any, tree: TreeRules) -> Iterator[BlockItem]:
        """Yield the leaf items below a parsed `BtreeRoot`, in strictly increasing order.

        Unreadable blocks are reported and skipped; `Blocks.lost` counts them.
        """
        ref = Ref(root.ref.blkno, root.ref.seq)
        if not root.height and not ref.blkno:
            return
        if not 0 < root.height <= MAX_HEIGHT or not ref.blkno:
            self._report.add(Kind.TREE_ROOT, tree.name, height=root.height, blkno=ref.blkno)
            self._blocks.lost += 1
            self.lost.append((Key.ZEROS, Key.ONES))
            return
        pending = [(ref, root.height - 1, Key.ZEROS, Key.ONES)]
        while pending:
            ref, level, start, end = pending.pop()
            block, is_sound = self._block(ref, level, start, end, tree)
            if block is None:
                self.lost.append((start, end))
                self.unusable.add(ref.blkno)
                if not level:
                    self.damaged.append((start, end))
                continue
            if level:
                pending += reversed(self._children(block, ref.blkno, start, end, tree))
                continue
            for item in block.items if is_sound else _in_order(block, start, end):
                if self._is_right(item, ref.blkno, tree):
                    yield item
                else:
                    self.damaged.append((item.key, item.key))

    def _block(self, ref: Ref, level: int, start: Key, end: Key, tree: TreeRules) -> tuple[ItemBlock | None, bool]:
        """Read and check a B-tree block, and return (decoded block, is_valid). The block is None if it is unusable."""
        data = self._blocks.read(ref, Magic.BTREE, tree.name)
        if data is None:
            return None, False
        if data[40] != level:
            self._report.add(Kind.TREE_LEVEL, tree.name, blkno=ref.blkno, stored=data[40], expected=level)
            self._blocks.lost += 1
            return None, False
        heights = int.from_bytes(data[34:36], "little") > _MADE_BY_MKFS_MAX
        try:
            return check_items(data, "block", start=start, end=end, heights=heights), True
        except BlockError as error:
            kind = _KINDS.get(error.field, Kind.TREE_ITEMS)
            details: dict[str, Any] = {"problem": _problem(error)}
            if kind in (Kind.TREE_ITEM_BYTES, Kind.TREE_FREE_SPACE):
                details = {"stored": error.stored, "expected": error.expected}
            self._report.add(kind, tree.name, blkno=ref.blkno, **details)
            if kind in (Kind.TREE_KEY_RANGE, Kind.TREE_KEY_TWICE):
                self.damaged.append((start, end))
            if kind is Kind.TREE_KEY_RANGE:
                self._blocks.lost += 1
                self.unusable.add(ref.blkno)
        try:
            return read_items(data, "block"), False
        except BlockError:
            self._blocks.lost += 1
            return None, False

    def _children(
        self, block: ItemBlock, blkno: int, start: Key, end: Key, tree: TreeRules
    ) -> list[tuple[Ref, int, Key, Key]]:
        if len(block.items) < 2:
            self._report.add(Kind.TREE_CHILDREN, tree.name, blkno=blkno, count=len(block.items))
        if block.items and end == Key.ONES and block.items[-1].key != end:
            self._report.add(Kind.TREE_LAST_KEY, tree.name, blkno=blkno, key=key_text(block.items[-1].key))
        children = []
        for item in block.items:
            if not start <= item.key <= end:
                continue
            children.append((item.ref, block.level - 1, start, item.key))
            start = item.key.increment()
        return children

    def _is_right(self, item: BlockItem, blkno: int, tree: TreeRules) -> bool:
        if is_misplaced(item.key):
            self._report.add(Kind.TREE_FOREIGN_ITEM, tree.name, blkno=blkno, key=key_text(item.key))
            return False
        if item.flags & _DELETION:
            if not tree.deletions:
                self._report.add(Kind.TREE_DELETION, tree.name, key=key_text(item.key))
                return False
            problem = FOREIGN if tree.problem_of(item) == FOREIGN else None
            if item.value:
                problem = problem or f"{len(item.value)} bytes in a deleted item"
        else:
            problem = tree.problem_of(item)
        if problem == FOREIGN:
            self._report.add(Kind.TREE_FOREIGN_ITEM, tree.name, blkno=blkno, key=key_text(item.key))
        elif problem:
            self._report.add(Kind.TREE_ITEM_VALUE, tree.name, key=key_text(item.key), problem=problem)
        return problem is None


def _problem(error: BlockError) -> str:
    """Describe the faulty item in a block, adding the values from `error` if it has any."""
    where = error.what.removeprefix("block").strip()
    if error.stored is None:
        return where or error.field
    text = str(error).removeprefix(error.what).strip(" :")
    return f"{where}: {text}" if where else text


def _in_order(block: ItemBlock, start: Key, end: Key) -> Iterator[BlockItem]:
    """Yield the usable items of a corrupt block, skipping duplicate keys and keys outside the block's range."""
    previous: Key | None = None
    for item in block.items:
        if start <= item.key <= end and item.key != previous:
            previous = item.key
            yield item


def of_sizes(zones: Mapping[int, int]) -> Callable[[BlockItem], str | None]:
    """Return an item validator (`TreeRules.problem_of`), given the required value length for each zone."""

    def problem_of(item: BlockItem) -> str | None:
        size = zones.get(item.key.zone)
        if size is None:
            return FOREIGN
        return None if len(item.value) == size else f"{len(item.value)} bytes, expected {size}"

    return problem_of
