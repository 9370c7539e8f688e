"""File access on a node of a cluster, which handles FUSE requests under cluster locks.

A handler is a plain function.  It checks, reads or changes the volume, reports to a door of `kernel_cache`, and returns
the reply.  If it has to wait, it raises `Wait` before its first change, and the dispatcher calls it again; see
`scoutfs.client.volume.retry`.  Only transfers of data, long scans, and waits after a change are coroutines.

The modules:

    files, lookup                entry point: handlers that modify files, and those that read names and attributes
    directory                    directory listings
    scans                        scans of attributes and links, in steps
    open_file                    reads and writes of an open file
    extent_tables                the extents that the lane gets for small direct reads
    write, allocating, zeroing   WRITE and FALLOCATE
    overwrites                   direct overwrites that need no change of the inode
    write_order                  the appends that wait for earlier direct writes
    runner                       operations that may first have to finish a truncate or wait for data
    backed_pages                 block loans for mapped pages
    staging                      waits for offline data
    space_waits                  waits for free space
    staging_waiters              the table of waiting requests
    blocking_waiters             the choice of the waiters that must give way
    lost_changes, loss_reports   changes that a fence discarded, and how syncs report them
    access_times                 which opens count as reads, and the task that stores their times
    pending_reads                the reads whose times are not stored yet, and the rule of relatime
    recent_uses, volume_scans    the latest uses of files, for the archiver, and the scans that do not count
    project_space                project quotas as statfs(2) shows them
"""
