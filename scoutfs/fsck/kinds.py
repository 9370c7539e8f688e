"""Kinds of findings; their texts are in `messages_metadata` and `messages_files`."""

from enum import Enum

from scoutfs.fsck import messages_files, messages_metadata
from scoutfs.fsck.text import Severity

__all__ = ["Kind", "Severity"]

_MESSAGES = {**messages_metadata.MESSAGES, **messages_files.MESSAGES}


class Kind(Enum):
    """The kind of a finding.

    code: stable identifier for use by programs
    severity: whether the finding is an error or only a note
    template: the message, with a format field for each detail
    meaning: the consequence for the user
    """

    def __init__(self, code: str) -> None:
        self.code = code
        self.severity, self.template, self.meaning = _MESSAGES[code]

    # Superblocks and quorum blocks
    SUPER_DAMAGED = "super-damaged"
    SUPER_ROLE = "super-role"
    SUPER_MISMATCH = "super-mismatch"
    DATA_OUTDATED = "data-outdated"
    META_OUTDATED = "meta-outdated"
    SUPER_TOTAL = "super-total"
    SUPER_RESERVED = "super-reserved"
    SUPER_COUNTER = "super-counter"
    NEXT_INO_LOW = "next-ino-low"
    INODE_COUNT = "inode-count"
    VOLUME_OPTION = "volume-option"
    QUORUM_CONFIG = "quorum-config"
    QUORUM_BLOCK_DAMAGED = "quorum-block-damaged"
    QUORUM_BLOCK_EVENTS = "quorum-block-events"
    QUORUM_SLOT_USED = "quorum-slot-used"
    MOUNTED_CLIENT = "mounted-client"
    DEVICE_UNCHECKED = "device-unchecked"

    # Blocks and their owners
    BLOCK_REFERENCE = "block-reference"
    BLOCK_UNREADABLE = "block-unreadable"
    BLOCK_CHECKSUM = "block-checksum"
    BLOCK_TYPE = "block-type"
    BLOCK_VOLUME = "block-volume"
    BLOCK_SEQUENCE = "block-sequence"
    BLOCK_NUMBER = "block-number"
    BLOCK_SHARED = "block-shared"
    BLOCK_LEAKED = "block-leaked"
    BLOCK_LEAKED_PARENT = "block-leaked-parent"
    DATA_SHARED = "data-shared"
    DATA_LEAKED = "data-leaked"
    DATA_UNACCOUNTED = "data-unaccounted"
    SPACE_UNCHECKED = "space-unchecked"

    # Trees
    TREE_ROOT = "tree-root"
    TREE_LEVEL = "tree-level"
    TREE_ITEMS = "tree-items"
    TREE_KEY_RANGE = "tree-key-range"
    TREE_KEY_TWICE = "tree-key-twice"
    TREE_AVL = "tree-avl"
    TREE_AVL_HEIGHT = "tree-avl-height"
    TREE_HASH = "tree-hash"
    TREE_VALUES = "tree-values"
    TREE_ITEM_BYTES = "tree-item-bytes"
    TREE_FREE_SPACE = "tree-free-space"
    TREE_PADDING = "tree-padding"
    TREE_ITEM_FLAGS = "tree-item-flags"
    TREE_CHILDREN = "tree-children"
    TREE_LAST_KEY = "tree-last-key"
    TREE_FOREIGN_ITEM = "tree-foreign-item"
    TREE_ITEM_VALUE = "tree-item-value"
    TREE_DELETION = "tree-deletion"
    ITEM_SEQ = "item-seq"
    ITEM_OUTDATED = "item-outdated"

    # Free space
    LIST_BLOCK = "list-block"
    LIST_COUNT = "list-count"
    LIST_ENTRY = "list-entry"
    ALLOC_FLAGS = "alloc-flags"
    FREE_TOTAL = "free-total"
    FREE_EXTENT_RANGE = "free-extent-range"
    FREE_EXTENT_OVERLAP = "free-extent-overlap"
    FREE_EXTENT_TOUCHING = "free-extent-touching"
    FREE_EXTENT_ORDER = "free-extent-order"
    FREE_EXTENT_HALF = "free-extent-half"

    # Log trees, merges
    LOG_ITEM = "log-item"
    LOG_SEQS = "log-seqs"
    LOG_FLAGS = "log-flags"
    LOG_UNFINALIZED = "log-unfinalized"
    LOG_FINALIZED_SPACE = "log-finalized-space"
    LOG_ABANDONED = "log-abandoned"
    INTENT_LOG = "intent-log"
    INTENT_LOG_DAMAGED = "intent-log-damaged"
    BLOOM_MISSING = "bloom-missing"
    BLOOM_COUNT = "bloom-count"
    MERGE_COUNT = "merge-count"
    MERGE_ITEM = "merge-item"
    MERGE_RUNNING = "merge-running"

    # Search files
    SRCH_ITEM = "srch-item"
    SRCH_FILE = "srch-file"
    SRCH_EMPTY = "srch-empty"
    SRCH_BLOCK = "srch-block"
    SRCH_ORDER = "srch-order"
    SRCH_MISSING = "srch-missing"
    SRCH_STALE = "srch-stale"

    # Inodes
    ROOT_MISSING = "root-missing"
    INODE_MISSING = "inode-missing"
    INODE_FIELD = "inode-field"
    INODE_NLINK = "inode-nlink"
    INODE_UNNAMED = "inode-unnamed"
    INODE_UNFINISHED = "inode-unfinished"
    INODE_SIZE = "inode-size"
    INODE_BLOCKS = "inode-blocks"
    INODE_NEXT_POS = "inode-next-pos"
    INODE_NEXT_XATTR = "inode-next-xattr"
    INODE_WRONG_ITEMS = "inode-wrong-items"
    INDEX_MISSING = "index-missing"
    INDEX_STALE = "index-stale"
    ORPHAN_MISSING = "orphan-missing"
    ORPHAN_STALE = "orphan-stale"
    ORPHAN = "orphan"
    TRUNCATE_PENDING = "truncate-pending"
    CONTENTS_BEHIND_END = "contents-behind-end"
    FILES_UNCHECKED = "files-unchecked"

    # Directories
    ENTRY_HASH = "entry-hash"
    ENTRY_KEY = "entry-key"
    ENTRY_COPIES = "entry-copies"
    ENTRY_TWICE = "entry-twice"
    ENTRY_TYPE = "entry-type"
    DIRECTORY_PARENTS = "directory-parents"
    DIRECTORY_UNREACHABLE = "directory-unreachable"

    # Symbolic links, attributes, extents, other items
    SYMLINK = "symlink"
    SYMLINK_ZERO = "symlink-zero"
    XATTR_PARTS = "xattr-parts"
    XATTR_NAME = "xattr-name"
    XATTR_ACL = "xattr-acl"
    XATTR_HASH = "xattr-hash"
    XATTR_TWICE = "xattr-twice"
    XATTR_TAG = "xattr-tag"
    TOTAL_WRONG = "total-wrong"
    INDX_MISSING = "indx-missing"
    INDX_STALE = "indx-stale"
    EXTENT_RANGE = "extent-range"
    EXTENT_OVERLAP = "extent-overlap"
    EXTENT_FLAGS = "extent-flags"
    QUOTA_RULE = "quota-rule"
