"""B-trees and allocators on the metadata device.  Every block is verified before its contents are used.

The modules:

    blocks, block_cache, fetches   verified reads of blocks, their cache, and concurrent reads
    btree                          lookups and scans in one B-tree
    log_trees                      the nodes' log trees
    snapshot, point_reads          the main tree merged with all log trees, and fast lookups in it
    forest                         reading while other nodes write
    totals, free_space             totals of extended attributes, and the figures for statfs(2)
    capacity                       the number of files that a metadata area holds
    usage                          used and available space, as all tools show it
    stable_seq, mounts             the seq up to which all is committed, and the mounted nodes

    writer                         dirty copy-on-write blocks
    btree_writer, nodes            changes to a B-tree, and its mutable blocks
    item_columns                   bulk merging of sorted items
    btree_freeing                  freeing of a whole B-tree
    allocator, block_lists         allocation of metadata blocks from linked lists
    extents, free_extents          extent maps, and B-trees of free extents
    log_tree_writer, search_log    a commit's writes to a node's log tree and search log
    merge                          merging of log trees into the main tree
    intent_log                     reading an intent log, and turning it into a commit
    shared_trees/                  changes to the trees that all nodes share, and their commit

    damaged                        snapshots with unreadable blocks
    salvage                        leaves below damaged parents
    torn_commits                   commits that a crash has cut short, if nothing records that
    claims                         extents that claim the same blocks
"""
