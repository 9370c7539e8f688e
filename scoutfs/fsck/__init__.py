"""Read-only consistency check of a volume: every block, every tree, block ownership, and every file.

The check never writes or repairs anything. It reports a corrupt structure, skips it, and continues. A *walk* is one
pass over all metadata. A structure *claims* the blocks that it refers to; a *soft* claim may overlap with other claims.

The modules:

    kinds, messages_metadata, messages_files, text
                        kinds of findings and their texts
    report              findings of one check
    reconcile           comparison of two multisets in constant memory
    bitmap              sparse set of block numbers
    space               owners of blocks; each block has exactly one
    blocks, tree        verified blocks; tree traversal that survives damage
    superblock, quorum, allocators, logs, srch
                        structures that the server maintains
    forest              filesystem items, merged from the main tree and all log trees
    inodes, xattrs, quota
                        items of each inode, and quota rules
    links               references between inodes and indexes
    check               the driver, which runs all checks in order
    replayed            the same check after a replay of the intent logs in memory
"""
