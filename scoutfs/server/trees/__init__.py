"""The server's changes to the volume: log trees, merges, free space and node records.

They are built on `scoutfs.metadata.shared_trees`, which also commits them.

The modules:

    mounted_clients             the record of each node
    volume_options              changes of the volume's options and size

    get_log_trees               opening a node's next transaction
    committed_roots             the roots that nodes read from
    idle_nodes                  when a node without changes must commit
    log_commits                 commits that a query needs, in order to see what was synced
    log_merge, merge_splicing   log merges, and their final step
    compaction                  compactions of search files

    data_recall                 taking free blocks back for a node that has run out
    lending                     free blocks lent for a trim
"""
