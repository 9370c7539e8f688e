"""The FUSE protocol layer: requests, replies, dispatching, notifications and the handler interfaces.

The modules:

    loop                 entry point: the tasks that read requests
    dispatcher           decodes a request, runs its handler, and writes the reply
    lane, extent_table   small direct reads that need no handler, and the extents by which they are served
    protocol             requests and replies as the handlers see them
    handlers             interfaces that the handlers implement
    init_flags           the features that we choose in FUSE_INIT
    notify               notifications to the kernel
    load                 counters of requests and bytes, in total and by caller
    backlog              a fair queue for reads and direct writes
    shares               how much direct I/O of one user may be in progress
    spool                the data of unanswered writes, in memory or in a file
    prefetch, buffers    data for sequential readers, and reusable buffers for replies
    statfs, free_space   the reply to statfs(2), and the cached figures behind it
    root                 the root directory's attributes, which mount(2) needs
"""
