"""The server's changes to the volume (log trees, merges, free space, node records), and how they are committed.

The modules:

    volume, group_commit        the working copy of the volume, and its only writer
    items                       keys and values of the server's trees
    allocator                   the server's own metadata blocks
    backup                      the second copy of the start of the metadata device
    mounted_clients             the record of each node
    volume_options              changes of the volume's options and size

    log_trees, get_log_trees    committing a node's transaction, and opening its next one
    idle_nodes                  when a node without changes must commit
    log_commits                 commits that a query needs, in order to see what was synced
    replay, replay_view         replay of intent logs on disk, and in memory
    log_merge, merge_splicing   log merges, and their final step
    compaction                  compactions of search files

    client_space, watermarks    the free space that a node holds, and how much it gets
    data_zones                  where on the data device it allocates
    data_recall                 taking free blocks back for a node that has run out
    lending                     free blocks lent for a trim
"""
