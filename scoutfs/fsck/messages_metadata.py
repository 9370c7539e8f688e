"""Messages for findings in superblocks, metadata blocks, trees and free space."""

from collections.abc import Mapping

from scoutfs.fsck.text import FindingText, error, note

MESSAGES: Mapping[str, FindingText] = frozendict(
    {
        # Superblocks and quorum blocks
        "super-damaged": error(
            "the superblock fails verification: {problem}",
            "The volume can be mounted only with ro,norecovery, and nothing that the superblock refers to can be"
            " checked. 'scoutfs cp -r [-m META] DEVICE / TARGET' copies the files. If no host has the volume mounted,"
            " 'fsck.scoutfs -y --offline DEVICES' writes a new superblock.",
        ),
        "super-role": error(
            "the flags {flags:#x} are wrong for the {role} device",
            "Nodes refuse the volume.",
        ),
        "super-mismatch": error(
            "{field} is {stored}, but the metadata device has {expected}",
            "The devices belong to different volumes, or a change of the format version was interrupted: nodes refuse"
            " them.",
        ),
        "data-outdated": error(
            "its generation is {stored}, but the metadata device has {expected}",
            "The data device is an earlier copy, such as a snapshot: nodes refuse it. Files that were written since"
            " have wrong contents.",
        ),
        "meta-outdated": error(
            "its generation is {stored}, but the metadata device has {expected}",
            "The metadata device is an earlier copy, or one that was mounted separately: nodes refuse it. Its files"
            " may have wrong contents, and the blocks of newer files count as free.",
        ),
        "super-total": error(
            "{field} is {total}, but must be {limit}",
            "The device was truncated, belongs to another volume, or has grown and needs a rescan: nodes refuse it.",
        ),
        "super-reserved": error(
            "{field} is not zero",
            "A newer release may have written it; this release does not know its meaning.",
        ),
        "super-counter": error(
            "{field} is {value}, which is impossibly large",
            "The counter will overflow: no server can lead the volume, or no file can be created.",
        ),
        "next-ino-low": error(
            "next_ino is {next_ino}, but inode {ino} exists",
            "A new file may get the number of an existing inode and destroy it.",
        ),
        "inode-count": error(
            "inode_count and the log trees add up to {stored} inodes, but {found} exist",
            "df -i shows a wrong number.",
        ),
        "volume-option": error(
            "volume option {option}: {problem}",
            "Servers refuse the option and cannot allocate space.",
        ),
        "quorum-config": error(
            "{problem}",
            "Quorum members refuse the slots: no server can start until 'scoutfs change-quorum-config --offline -Q"
            " NR,ADDRESS,PORT META-DEVICE', with one -Q for every slot, writes valid slots.",
        ),
        "quorum-block-damaged": error(
            "the quorum block fails verification: {problem}",
            "If the slot is in use, no quorum member can start and clients do not find the server.",
        ),
        "quorum-block-events": error(
            "{problem}",
            "Quorum members may misjudge which member leads or must be fenced.",
        ),
        "quorum-slot-used": note(
            "node {rid:016x} uses the slot: it is running, or it crashed",
            "If the node crashed, the next node that uses the slot takes it over.",
        ),
        "mounted-client": note(
            "node {rid:016x} is recorded as mounted",
            "If the node no longer runs, the next server reclaims its resources.",
        ),
        "device-unchecked": note(
            "the data device was not given: its superblock and size are not checked",
            "Give both devices to check both.",
        ),
        # Blocks and their owners
        "block-reference": error(
            "a reference points to block {blkno}, but valid blocks are 2 to {last}",
            "The data that the reference pointed to is lost.",
        ),
        "block-unreadable": error(
            "block {blkno} cannot be read: {problem}",
            "The device may be failing. The contents of the block are lost unless it becomes readable again.",
        ),
        "block-checksum": error(
            "block {blkno} has the checksum {stored:#010x}, but its contents have {expected:#010x}",
            "The block was damaged after it was written: its contents are lost.",
        ),
        "block-type": error(
            "block {blkno} has the magic {stored:#x}, expected {expected:#x}",
            "The block was overwritten with something else: its contents are lost.",
        ),
        "block-volume": error(
            "block {blkno} belongs to the volume with fsid {stored:016x}, not {expected:016x}",
            "The block is left over from another volume, and a write of this volume was lost: the expected "
            "contents are missing.",
        ),
        "block-sequence": error(
            "block {blkno} has seq {stored:#x}, but the reference to it has {expected:#x}",
            "The block is older or newer than the reference: a write was lost, or the block was reused too early.",
        ),
        "block-number": error(
            "block {blkno} contains the block number {stored}",
            "A write went to the wrong place: the expected contents are missing.",
        ),
        "block-shared": error(
            "block {blkno} belongs to {owners}",
            "The next write by one owner destroys the data of the other. Do not write to the volume.",
        ),
        "block-leaked": error(
            "{what} leaked: neither in use nor free",
            "The space cannot be used any more. Nothing else is lost.",
        ),
        "block-leaked-parent": note(
            "{what} leaked: left over from a merged log tree",
            "The kernel module's server does not free such blocks when it frees a log tree. The space stays unused;"
            " nothing else is lost.",
        ),
        "data-shared": error(
            "{what} to {owners}",
            "The next write by one owner destroys the data of the other. Do not write to the volume.",
        ),
        "data-leaked": error(
            "{what} leaked: neither in a file nor free",
            "The space cannot be used any more. Nothing else is lost.",
        ),
        "data-unaccounted": error(
            "very many blocks of the data device have several owners or none",
            "The next write may destroy contents of files. Do not write to the volume.",
        ),
        "space-unchecked": note(
            "the check for leaked {device} space was skipped, because damaged blocks may own it",
            "Any space without an owner is a consequence of the damage reported above.",
        ),
        # Trees
        "tree-root": error(
            "the root has height {height} and block {blkno}",
            "The contents of the tree cannot be found.",
        ),
        "tree-level": error(
            "block {blkno} has level {stored}, expected {expected}",
            "Readers refuse the block: everything below it is unreachable.",
        ),
        "tree-items": error(
            "block {blkno} cannot be decoded: {problem}",
            "The contents of the block are lost.",
        ),
        "tree-key-range": error(
            "block {blkno}: {problem} is outside the key range that the parent gives",
            "The item cannot be found.",
        ),
        "tree-key-twice": error(
            "block {blkno}: {problem} exists twice",
            "A lookup finds one or the other, depending on how it searches.",
        ),
        "tree-avl": error(
            "block {blkno}: the AVL links between its items are wrong: {problem}",
            "Items are missing from listings, or are listed in the wrong order.",
        ),
        "tree-avl-height": error(
            "block {blkno}: the AVL tree of its items is out of balance: {problem}",
            "The next change to the block may break the order of its items.",
        ),
        "tree-hash": error(
            "block {blkno}: its hash table does not find every item: {problem}",
            "Items that appear in listings cannot be found by name.",
        ),
        "tree-values": error(
            "block {blkno}: values of items are misplaced: {problem}",
            "Values of items overlap and overwrite each other.",
        ),
        "tree-item-bytes": error(
            "block {blkno}: total_item_bytes is {stored}, but its items take {expected}",
            "The block is split or merged at the wrong time, and may overflow.",
        ),
        "tree-free-space": error(
            "block {blkno}: mid_free_len is {stored}, but {expected} bytes are free",
            "The next new item overwrites existing items.",
        ),
        "tree-padding": error(
            "block {blkno}: padding bytes are not zero: {problem}",
            "The hash of a key includes these bytes: the item may not be found.",
        ),
        "tree-item-flags": error(
            "block {blkno}: {problem}",
            "Readers misinterpret the item.",
        ),
        "tree-children": error(
            "block {blkno} has {count} children, expected at least 2",
            "Something modified the tree without following its rules.",
        ),
        "tree-last-key": error(
            "block {blkno}: the key of its last child is {key}, not the greatest key",
            "Greater keys cannot be looked up or inserted: such operations fail with EIO.",
        ),
        "tree-foreign-item": error(
            "block {blkno}: {key} does not belong in this tree",
            "An item was written to the wrong tree.",
        ),
        "tree-item-value": error(
            "{key}: the value is invalid: {problem}",
            "Reading the item fails with EIO.",
        ),
        "tree-deletion": error(
            "{key} is a tombstone, but this tree must not have tombstones",
            "The item is neither present nor properly deleted.",
        ),
        "item-seq": error(
            "{key} has seq {seq}, greater than {limit}, the last one that was assigned",
            "Newer versions of the item will be mistaken for older ones: changes get lost.",
        ),
        "item-outdated": error(
            "{key} has seq {seq}, but the volume's tree already has seq {newer}",
            "The next merge of log trees replaces the newer version with the older one: changes get lost.",
        ),
        # Free space
        "list-block": error(
            "block {blkno}: {problem}",
            "The free blocks in the rest of this list are lost, and servers fail when they reach it.",
        ),
        "list-count": error(
            "{field} is {stored}, but the list has {expected}",
            "Transactions fail, or df shows a wrong number.",
        ),
        "list-entry": error(
            "block {entry} is listed as free, but valid blocks are 2 to {last}",
            "A server that allocates the block fails.",
        ),
        "alloc-flags": error(
            "the flags {flags:#x} are unknown",
            "A newer release may have written them.",
        ),
        "free-total": error(
            "total_len is {stored}, but the free extents add up to {expected}",
            "df shows a wrong number, and servers may refuse to allocate free space.",
        ),
        "free-extent-range": error(
            "the free extent {extent} is out of range: valid blocks are {first} to {last}",
            "Allocations from the extent fail, or write to the wrong place.",
        ),
        "free-extent-overlap": error(
            "the free extents {extent} and {other} overlap",
            "The same block will be allocated twice.",
        ),
        "free-extent-touching": error(
            "the free extents {extent} and {other} are adjacent but not merged",
            "Something modified the tree without following its rules; no space is lost.",
        ),
        "free-extent-order": error(
            "the free extent {extent} is indexed with order {stored}, expected {expected}",
            "Space is not found, or is allocated in the wrong order.",
        ),
        "free-extent-half": error(
            "the free extent {extent} is indexed by its {present} only, not by its {missing}",
            "Updates of the free space next to it fail.",
        ),
        # Log trees, merges
        "log-item": error(
            "the key is that of {key}, but the value has node {rid:016x} nr {nr}",
            "The server mistakes one log tree for another.",
        ),
        "log-seqs": error(
            "{problem}",
            "The server refuses the node's next transaction, or merges the tree at the wrong time.",
        ),
        "log-flags": error(
            "the flags {flags:#x} are unknown",
            "A newer release may have written them; this release does not know how to handle the tree.",
        ),
        "log-unfinalized": error(
            "the tree is not finalized, though the node has a later tree, nr {later}",
            "The tree is never merged: its items may hide newer changes.",
        ),
        "log-finalized-space": error(
            "the tree is finalized but still owns free space: {what}",
            "That space is lost when the tree is merged.",
        ),
        "log-abandoned": note(
            "node {rid:016x} is gone and its log tree is still open",
            "All committed changes of the node are present. The next server finalizes the tree and reclaims the free"
            " space.",
        ),
        "intent-log": note(
            "node {rid:016x} has uncommitted records: {records}",
            "The check includes these synced changes.",
        ),
        "intent-log-damaged": error(
            "{problem}",
            "The node's files stay locked. If no host has the volume mounted, 'fsck.scoutfs -y --offline DEVICES' keeps"
            " the records that can be read, and gives up the rest.",
        ),
        "bloom-missing": error(
            "the bloom block lacks the bits of {lock}, although the tree has items under that lock",
            "Nodes skip this tree: they show old versions of files until the tree is merged.",
        ),
        "bloom-count": error(
            "total_set is {stored}, but {expected} bits are set in the bloom block",
            "Something modified the bloom block without following its rules.",
        ),
        "merge-count": error(
            "{field} is {stored}, but {found} exist",
            "The merge never ends, or ends too early.",
        ),
        "merge-item": error(
            "{key}: {problem}",
            "The merge of log trees fails, or leaves out items.",
        ),
        "merge-running": note(
            "a merge of log trees is in progress",
            "Servers and nodes continue it; readers see the same contents in the meantime.",
        ),
        # Search files
        "srch-item": error(
            "{key}: {problem}",
            "The server mistakes one search file for another.",
        ),
        "srch-file": error(
            "{field} is {stored}, but the file has {expected}",
            "Searches for attributes miss files, or fail.",
        ),
        "srch-empty": note(
            "the file has no entries, but records a first or last one",
            "Compaction by the kernel module leaves this if all entries cancel out. Searches are not affected.",
        ),
        "srch-block": error(
            "block {blkno}: {problem}",
            "Searches for attributes miss files, or fail.",
        ),
        "srch-order": error(
            "block {blkno}: entries are not sorted",
            "Searches for attributes miss files.",
        ),
        "srch-missing": error(
            "attribute {name} (id {id}) is in no search file",
            "Attribute searches do not find the inode.",
        ),
        "srch-stale": note(
            "search files contain attribute id {id} with name hash {hash:016x}, which the inode does not have",
            "Attribute searches may list the inode although it does not match; programs must verify each result in"
            " any case.",
        ),
    }
)
