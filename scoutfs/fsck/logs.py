"""Checks of log trees, mounted client records, and log merges (spec 04 §1.3, §7.4, §11, §12)."""

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

from scoutfs.format.block import BlockError, Magic, Ref
from scoutfs.format.btree import read_items
from scoutfs.format.hashes import bloom_bits
from scoutfs.format.keys import Key, Zone
from scoutfs.format.logs import (
    BLOOM_BITS_OFFSET,
    LogMergeComplete,
    LogMergeFreeing,
    LogMergeRange,
    LogMergeRequest,
    LogMergeStatus,
    LogTrees,
    LogTreesFlag,
    bloom_has,
)
from scoutfs.fsck.blocks import Blocks
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.text import key_text
from scoutfs.fsck.tree import TreeRules, Walker, of_sizes

_LOG_TREES = TreeRules("logs_root", of_sizes({Zone.LOG_TREES: LogTrees.sizeof()}))
_MOUNTED_CLIENTS = TreeRules("mounted_clients", of_sizes({Zone.MOUNTED_CLIENT: 40}))
_STRUCTURES: dict[int, Any] = {
    Zone.LOG_MERGE_STATUS: LogMergeStatus,
    Zone.LOG_MERGE_RANGE: LogMergeRange,
    Zone.LOG_MERGE_REQUEST: LogMergeRequest,
    Zone.LOG_MERGE_COMPLETE: LogMergeComplete,
    Zone.LOG_MERGE_FREEING: LogMergeFreeing,
}
_MERGE = TreeRules("log_merge", of_sizes({zone: structure.sizeof() for zone, structure in _STRUCTURES.items()}))


@dataclass
class CheckedLogTree:
    """A log tree whose root item and bloom block have been checked.

    parsed: its `LogTrees` structure
    bloom: its bloom block, None if there is none or it is unreadable
    """

    parsed: Any
    bloom: bytes | None = None

    @property
    def name(self) -> str:
        """The name by which findings refer to this tree."""
        return f"log tree {self.parsed.nr} of node {self.parsed.rid:016x}"

    @property
    def finalized(self) -> bool:
        """True if the tree is finalized, which means that no node writes to it any more."""
        return bool(self.parsed.flags & LogTreesFlag.FINALIZED)

    def bloom_lacks(self, lock_start: Key) -> bool:
        """Return True if the bloom filter makes readers skip this tree for the lock that starts at `lock_start`."""
        return self.bloom is not None and not bloom_has(self.bloom, bloom_bits(lock_start.build()))


@dataclass
class Merge:
    """The parsed items of a log merge. `seq` comes from its status item, and is 0 if no merge is in progress."""

    seq: int = 0
    requests: list[Any] = field(default_factory=list)
    completions: list[Any] = field(default_factory=list)
    freeing: list[Any] = field(default_factory=list)


def mounted_clients(walker: Walker, root: Any, blocks: Blocks) -> Container[int]:
    """Check the tree of mounted clients, and return their rids.

    If the tree is corrupt, any node could be mounted, so the result contains every possible rid.
    """
    lost = blocks.lost
    rids = {item.key.first for item in walker.items(root, _MOUNTED_CLIENTS)}
    for rid in sorted(rids):
        blocks.report.add(Kind.MOUNTED_CLIENT, "mounted_clients", rid=rid)
    return rids if blocks.lost == lost else range(1 << 64)


def log_trees(walker: Walker, root: Any, mounted: Container[int], seq: int, blocks: Blocks) -> list[CheckedLogTree]:
    """Check the root item and bloom block of each log tree, and return the trees. `seq` is the superblock's seq."""
    trees = []
    for item in walker.items(root, _LOG_TREES):
        parsed = LogTrees.parse(item.value)
        if (parsed.rid, parsed.nr) != (item.key.first, item.key.second):
            details = {"key": key_text(item.key), "rid": parsed.rid, "nr": parsed.nr}
            blocks.report.add(Kind.LOG_ITEM, "logs_root", **details)
        tree = CheckedLogTree(parsed)
        _check_bloom(tree, blocks)
        trees.append(tree)
    for tree, later in zip(trees, [*trees[1:], None]):
        _check_state(tree, later, mounted, seq, blocks)
    return trees


def _check_bloom(tree: CheckedLogTree, blocks: Blocks) -> None:
    ref = tree.parsed.bloom_ref
    if not ref.blkno:
        return
    data = blocks.read(Ref(ref.blkno, ref.seq), Magic.BLOOM, f"{tree.name}, bloom block")
    if data is None:
        return
    tree.bloom = data
    stored = int.from_bytes(data[32:BLOOM_BITS_OFFSET], "little")
    found = int.from_bytes(data[BLOOM_BITS_OFFSET:], "little").bit_count()
    if stored != found:
        blocks.report.add(Kind.BLOOM_COUNT, tree.name, stored=stored, expected=found)


def _check_state(
    tree: CheckedLogTree, later: CheckedLogTree | None, mounted: Container[int], seq: int, blocks: Blocks
) -> None:
    parsed = tree.parsed
    report = blocks.report
    for name in ("get_trans_seq", "commit_trans_seq", "max_item_seq", "finalize_seq"):
        if parsed[name] > seq:
            text = f"{name} is {parsed[name]}, greater than {seq}, the last one that was assigned"
            report.add(Kind.LOG_SEQS, tree.name, problem=text)
    if parsed.commit_trans_seq > parsed.get_trans_seq:
        text = f"commit_trans_seq {parsed.commit_trans_seq} is greater than get_trans_seq {parsed.get_trans_seq}"
        report.add(Kind.LOG_SEQS, tree.name, problem=text)
    if tree.finalized != bool(parsed.finalize_seq):
        text = f"finalize_seq is {parsed.finalize_seq}, though it is {'' if tree.finalized else 'not '}finalized"
        report.add(Kind.LOG_SEQS, tree.name, problem=text)
    if parsed.flags & ~int(LogTreesFlag.FINALIZED):
        blocks.report.add(Kind.LOG_FLAGS, tree.name, flags=parsed.flags)
    is_last = later is None or later.parsed.rid != parsed.rid
    if not tree.finalized and not is_last and later is not None:
        report.add(Kind.LOG_UNFINALIZED, tree.name, later=later.parsed.nr)
    elif not tree.finalized and parsed.rid not in mounted:
        report.add(Kind.LOG_ABANDONED, tree.name, rid=parsed.rid)
    if tree.finalized:
        held = [name for name in ("meta_avail", "meta_freed") if parsed[name].total_nr]
        held += [name for name in ("data_avail", "data_freed") if parsed[name].total_len]
        if held:
            report.add(Kind.LOG_FINALIZED_SPACE, tree.name, what=", ".join(held))


def merge(walker: Walker, root: Any, mounted: Container[int], seq: int, blocks: Blocks) -> Merge:
    """Check the items in the log merge tree, and return them. `seq` is the superblock's seq."""
    found = Merge()
    status = None
    ranges = 0
    for item in walker.items(root, _MERGE):
        parsed = _STRUCTURES[item.key.zone].parse(item.value)
        problem = _merge_problem(item.key, parsed, mounted, seq)
        if problem:
            blocks.report.add(Kind.MERGE_ITEM, "log_merge", key=key_text(item.key), problem=problem)
        if item.key.zone == Zone.LOG_MERGE_STATUS:
            status = parsed
        elif item.key.zone == Zone.LOG_MERGE_RANGE:
            ranges += 1
        elif item.key.zone == Zone.LOG_MERGE_REQUEST:
            found.requests.append(parsed)
        elif item.key.zone == Zone.LOG_MERGE_COMPLETE:
            found.completions.append(parsed)
        else:
            found.freeing.append(parsed)
    if status is not None:
        found.seq = status.seq
        _check_status(status, found, blocks)
    elif ranges or found.requests or found.completions:
        text = "it is missing, but other items of a merge exist"
        blocks.report.add(Kind.MERGE_ITEM, "log_merge", key="the merge status", problem=text)
    return found


def _check_status(status: Any, found: Merge, blocks: Blocks) -> None:
    blocks.report.add(Kind.MERGE_RUNNING, "log_merge")
    details: dict[str, Any] = {"stored": status.nr_requests, "found": len(found.requests)}
    if status.nr_requests != len(found.requests):
        blocks.report.add(Kind.MERGE_COUNT, "log_merge", field="nr_requests", **details)
    # While completions are being spliced, nr_complete is greater than their number (spec 04 §12.4).
    if status.nr_complete < len(found.completions):
        details = {"stored": status.nr_complete, "found": len(found.completions)}
        blocks.report.add(Kind.MERGE_COUNT, "log_merge", field="nr_complete", **details)


def _merge_problem(key: Key, parsed: Any, mounted: Container[int], seq: int) -> str | None:
    if key.zone in (Zone.LOG_MERGE_STATUS, Zone.LOG_MERGE_FREEING):
        # With a seq in the future, later log trees would be deleted together with those of this merge.
        return None if 0 < parsed.seq <= seq else f"its seq is {parsed.seq}, the last one that was assigned is {seq}"
    start, end = _key(parsed.start), _key(parsed.end)
    if start > end:
        return f"its start {start} is after its end {end}"
    if key.zone == Zone.LOG_MERGE_REQUEST and parsed.rid not in mounted:
        return f"it is assigned to node {parsed.rid:016x}, which is not recorded"
    if key.zone == Zone.LOG_MERGE_RANGE:
        expected = Key(Zone.LOG_MERGE_RANGE, start.first, start.type, start.second, start.third, start.fourth)
    elif key.zone == Zone.LOG_MERGE_REQUEST:
        expected = Key(Zone.LOG_MERGE_REQUEST, parsed.rid, 0, parsed.seq)
    else:
        expected = Key(Zone.LOG_MERGE_COMPLETE, parsed.seq)
    return None if key == expected else f"its value belongs to key {expected}"


def _key(parsed: Any) -> Key:
    return Key(parsed.zone, parsed.first, parsed.type, parsed.second, parsed.third, parsed.fourth)


def claim_completion(parsed: Any, blocks: Blocks) -> None:
    """Claim the subtree that a merge request produced, which is not yet spliced into the main tree.

    The claims are soft, because the subtree shares its unchanged blocks with the main tree.
    """
    _claim_softly(parsed.root, Key.ZEROS, blocks)


def claim_freeing(parsed: Any, blocks: Blocks) -> None:
    """Claim the remaining blocks of a merged log tree that is being freed.

    The item's key records the progress: the blocks before that key have already been freed.
    """
    _claim_softly(parsed.root, _key(parsed.key), blocks)


def _claim_softly(root: Any, start: Key, blocks: Blocks) -> None:
    pending = [(Ref(root.ref.blkno, root.ref.seq), root.height - 1)] if root.ref.blkno else []
    while pending:
        ref, level = pending.pop()
        data = blocks.read_softly(ref, Magic.BTREE)
        if data is None or level <= 0:
            continue
        try:
            block = read_items(data, "")
        except BlockError:
            continue
        pending += [(item.ref, level - 1) for item in block.items if item.key >= start]
