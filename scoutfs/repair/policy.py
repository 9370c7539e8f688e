"""Classification of errors: those fixed in place, those safe to fix without asking, and those that cannot be fixed."""

from collections.abc import Iterable

from scoutfs.fsck.kinds import Kind, Severity
from scoutfs.fsck.report import Finding

IN_PLACE = frozenset(
    {
        Kind.SUPER_ROLE,
        Kind.SUPER_MISMATCH,
        Kind.DATA_OUTDATED,
        Kind.META_OUTDATED,
        Kind.SUPER_RESERVED,
        Kind.NEXT_INO_LOW,
        Kind.INODE_COUNT,
        Kind.VOLUME_OPTION,
        Kind.QUORUM_BLOCK_DAMAGED,
        Kind.QUORUM_BLOCK_EVENTS,
        Kind.SUPER_DAMAGED,
        Kind.SUPER_TOTAL,
    }
)
"""Errors that are fixed by rewriting superblocks or quorum blocks in place, without a rebuild."""

NOT_REPAIRED = frozenset({Kind.QUORUM_CONFIG})
"""Errors that a repair leaves alone, because they need a decision by the administrator."""

WITHOUT_USER_DATA = IN_PLACE | {
    Kind.SUPER_COUNTER,
    Kind.BLOCK_LEAKED,
    Kind.DATA_LEAKED,
    Kind.TREE_AVL,
    Kind.TREE_AVL_HEIGHT,
    Kind.TREE_HASH,
    Kind.TREE_ITEM_BYTES,
    Kind.TREE_FREE_SPACE,
    Kind.TREE_CHILDREN,
    Kind.TREE_LAST_KEY,
    Kind.ITEM_SEQ,
    Kind.LIST_BLOCK,
    Kind.LIST_COUNT,
    Kind.LIST_ENTRY,
    Kind.ALLOC_FLAGS,
    Kind.FREE_TOTAL,
    Kind.FREE_EXTENT_RANGE,
    Kind.FREE_EXTENT_OVERLAP,
    Kind.FREE_EXTENT_TOUCHING,
    Kind.FREE_EXTENT_ORDER,
    Kind.FREE_EXTENT_HALF,
    Kind.BLOOM_MISSING,
    Kind.BLOOM_COUNT,
    Kind.SRCH_ITEM,
    Kind.SRCH_FILE,
    Kind.SRCH_BLOCK,
    Kind.SRCH_ORDER,
    Kind.SRCH_MISSING,
    Kind.INODE_NLINK,
    Kind.INODE_BLOCKS,
    Kind.INODE_NEXT_POS,
    Kind.INODE_NEXT_XATTR,
    Kind.INDEX_MISSING,
    Kind.INDEX_STALE,
    Kind.ORPHAN_MISSING,
    Kind.ORPHAN_STALE,
    Kind.TOTAL_WRONG,
    Kind.INDX_MISSING,
    Kind.INDX_STALE,
}
"""Errors that are safe to fix without asking: they affect no user data, and there is only one correct result."""


MOUNTS = frozenset({Kind.QUORUM_SLOT_USED, Kind.MOUNTED_CLIENT})
"""Notes about nodes that did not unmount cleanly.  A repair removes their records, so that no server fences them."""


def errors_of(findings: Iterable[Finding]) -> frozenset[Kind]:
    """Return the kinds of the findings that are errors rather than notes."""
    return frozenset(finding.kind for finding in findings if finding.kind.severity is Severity.ERROR)
