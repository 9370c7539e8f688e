"""The archiver's jobs, which both the service and the commands run.

The modules:

    copier, releaser, recall   copying a file, releasing it, and bringing it back
    queues, space              the work queues in order, and the choice of files to copy and release
    queue_releaser, holds      the one releaser of the cluster, and the unfinished files that it has set aside
    pipeline                   its batches in flight
    waiters                    programs that wait for a recall
    recall_meter               who has recalled how much
    lanes                      separate queues for large files
    collector, expiry          deletion of unreferenced packs, and the decisions behind it
    audit                      the check that the archive can restore the volume
    holdings                   the bytes that the target holds
    leaving                    the recall of all files, and the detachment of the archive
    relocation                 the search for another copy of a file whose own is bad
    reconcile                  comparison of a repaired volume with its catalog
    probe                      whether this host can reach the target
    heartbeat                  whether the background jobs are running
    projects                   assignment of a project ID to a directory tree
    status                     the state of the archive and the quotas
"""
