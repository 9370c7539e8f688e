"""Lifecycle of a mount process: checks, startup, dispatch of FUSE requests, rejoining and shutdown.

The modules:

    setup                       entry point: the mount process from its first check to its exit
    preflight                   checks before a mount
    context                     state that outlasts a fenced node
    host, kernel_connection     the ties to Linux, and the FUSE connection
    guardian                    the process that aborts the connection if the mount process is killed
    publication, rundir         entries through which commands and daemons find the mount

    node, wiring, resources     one node, its construction, and its devices and registrations
    participation               its role in the cluster
    access                      the interface to its file access
    writable, norecovery        file access in a cluster, and without one
    dispatch, inflight          request handlers, and the table of suspended requests
    syncing, sync_writes        the time limit of a sync, and syncs that arrive as writes to the loop device

    steps                       the driver of a node's lifecycle
    startup, leaving            how a node becomes usable, and how it leaves
    expiry                      invalidation of the kernel's caches while it has no lease
    rejoining                   how a fenced node makes way for its successor
    frontend                    how file access passes to that successor
    retirement, carried_state   the inodes that it retires, and the state that it passes on
"""
