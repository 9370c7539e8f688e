"""Changes to the trees that all nodes share, and their commit.

The server makes them on the device.  Readers without a server make them in memory, in order to replay intent logs.

The modules:

    volume, group_commit        the working copy of the volume, and its only writer
    items                       keys and values of the shared trees
    allocator                   the server's own metadata blocks
    backup                      the second copy of the start of the metadata device

    log_trees                   committing a node's transaction
    replay, replay_view         replay of intent logs on disk, and in memory

    client_space, watermarks    the free space that a node holds, and how much it gets
    data_zones                  where on the data device it allocates
"""
