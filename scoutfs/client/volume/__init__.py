"""Cluster locks, item cache and transactions of a node of a cluster (spec 04 §8, §9; spec 05).

The modules:

    volume_client, attempts     entry point: runs operations under cluster locks; its fast path
    retry                       plain functions that wait by being called again
    mutex                       exclusion for the item cache and the open transaction

    lock_client, locking        the state machine for cluster locks, and its I/O shell
    held_locks                  handles for held and revoked locks
    tenures                     how long the node keeps a lock that others want
    walks                       the locks that a program needs next while it goes through a directory
    parcels                     changed items that travel with a lock, in place of a commit
    roots                       newer B-tree roots after a grant
    ancestry                    the parents of directories, for a rename
    relay                       requests that the server passes to all other nodes
    notices                     messages about changes that kernels would not ask about
    growth                      messages about files that were extended
    uses                        messages about how the nodes have used files

    item_cache, item_map        changed items
    inodes, ino_pools           inodes in use or awaiting deletion, and new inode numbers
    placement                   which new directories get a lock of their own
    quotas, recounts            cached quota rules and totals, and recounts of usage

    dirty_data, writeback       dirty file data, and its write-back
    block_runs, recent_blocks   maps of data blocks, and copies of those written recently
    data_space, trim            allocation of data blocks, and discards of free ones
    windows                     free blocks that are set aside for growing files
    space_requests              the node's part in the cluster's queue for free blocks
    open_versions               data versions whose blocks may be overwritten in place

    transactions, transaction   when to commit, and what one commit writes
    intent_log, sync_reports    durability without a commit, and its report to the server
    log_commits                 commits of all intent logs, before a query of the committed trees
    upkeep                      uncommitted changes that programs cannot observe
    last_commit                 the commit of a node that is leaving
"""
