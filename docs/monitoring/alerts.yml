# Alert rules for ScoutFS, for `rule_files` of Prometheus. Check changes with: promtool check rules alerts.yml
groups:
  - name: scoutfs
    rules:
      - alert: ScoutfsNotWritable
        expr: scoutfs_status == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to ScoutFS volume {{ $labels.fsid }}"
          description: "There is no leader, the volume is full, or no node on the host is working. Run: scoutfs status"

      - alert: ScoutfsStateUnknown
        expr: scoutfs_status == 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot read the state of ScoutFS volume {{ $labels.fsid }}"
          description: "Other alerts, such as those of the archive, may be missing. Run: scoutfs status"

      - alert: ScoutfsMountDown
        expr: scoutfs_mount_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} is not responding"
          description: "The mount process has exited, is stopped or overloaded, or a device is hung. Run: scoutfs status {{ $labels.mountpoint }}"

      - alert: ScoutfsMetricsMissing
        expr: scoutfs_mounts == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No ScoutFS volume is mounted on {{ $labels.instance }}"
          description: "The host is monitored, so a mount is expected. Run: findmnt -t fuseblk.scoutfs,fuse.scoutfs"

      - alert: ScoutfsMemberMissing
        expr: max by (fsid) (scoutfs_quorum_slots - scoutfs_quorum_members) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} quorum slots of ScoutFS volume {{ $labels.fsid }} have no member"
          description: "If more members fail, nobody can write. scoutfs status names the slots; mount the volume on their hosts."

      - alert: ScoutfsFencingWaits
        expr: scoutfs_fence_requests{state!="fenced"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A failed node of ScoutFS volume {{ $labels.fsid }} is not fenced"
          description: "Its locks block other nodes. See scoutfs-fenced(8), and the files in {{ $labels.mountpoint }}/.scoutfs/fence on {{ $labels.instance }}."

      - alert: ScoutfsStorageStalls
        expr: max by (fsid, address, state) (scoutfs_node_stall_seconds) > 20
        labels:
          severity: critical
        annotations:
          summary: "I/O of {{ $labels.address }} on ScoutFS volume {{ $labels.fsid }} is {{ $labels.state }}"
          description: "The leader fences the host if other nodes are waiting for it. Check its paths to the storage, and its log."

      - alert: ScoutfsMountWaits
        expr: scoutfs_stall_seconds > 60 or scoutfs_wait_seconds > 60
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has been waiting for more than a minute"
          description: "{{ $labels.mountpoint }}/.scoutfs/requests has the reason. Run: scoutfs status"

      - alert: ScoutfsEventLoopStalls
        expr: scoutfs_event_loop_longest_stall_seconds > 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} answered no request for {{ $value | humanizeDuration }}"
          description: "A stall of 3 seconds can cost the node its lease. Check whether the host is short of CPU or memory; if not, report the workload."

      - alert: ScoutfsHostFenced
        expr: min by (fsid, address) (scoutfs_last_fence_age_seconds) < 900
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.address }} was fenced from ScoutFS volume {{ $labels.fsid }}"
          description: "Its unsynced changes are lost. scoutfs status shows the cause."

      - alert: ScoutfsLostLockHeld
        expr: scoutfs_lost_lock_holder > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Process {{ $labels.pid }} ({{ $labels.command }}) blocks file access to {{ $labels.mountpoint }} on {{ $labels.instance }}"
          description: "The node was fenced, and the process still relies on a file lock. Stop it and its children; access then returns by itself."

      - alert: ScoutfsDamage
        expr: increase(scoutfs_request_errors_total{reason="damage"}[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Requests on {{ $labels.mountpoint }} of {{ $labels.instance }} are failing because of damage"
          description: "{{ $labels.mountpoint }}/.scoutfs/errors names the blocks. Run fsck.scoutfs, which also works while the volume is mounted."

      - alert: ScoutfsInternalErrors
        expr: increase(scoutfs_request_errors_total{reason="internal"}[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Requests on {{ $labels.mountpoint }} of {{ $labels.instance }} are failing with internal errors"
          description: "Report the contents of {{ $labels.mountpoint }}/.scoutfs/errors and log."

      - alert: ScoutfsSpaceLow
        expr: min by (fsid, device) (scoutfs_free_bytes{device="data"} / scoutfs_size_bytes) < 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.device }} device of ScoutFS volume {{ $labels.fsid }} is free"
          description: "Delete or release files, or grow the volume with scoutfs resize-devices."

      - alert: ScoutfsMetadataLow
        expr: min by (fsid) (scoutfs_free_bytes{device="metadata"} / scoutfs_size_bytes) < 0.25
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the metadata space of ScoutFS volume {{ $labels.fsid }} is free"
          description: "Delete files; releasing them does not help. Metadata can grow only on a device of its own: see mkfs.scoutfs(8)."

      - alert: ScoutfsFullInThreeDays
        expr: min by (fsid, device) (predict_linear(scoutfs_free_bytes[6h], 3 * 86400)) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.device }} device of ScoutFS volume {{ $labels.fsid }} will be full within three days"
          description: "The forecast extrapolates the trend of the last six hours."

      - alert: ScoutfsCommitsLate
        expr: time() - scoutfs_last_commit_timestamp_seconds > 60
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} is not committing its changes"
          description: "The last commit was {{ $value | humanizeDuration }} ago; a healthy node commits its changes within ten seconds. {{ $labels.mountpoint }}/.scoutfs/waiting has the reason."

      - alert: ScoutfsManyElections
        expr: max by (fsid) (changes(scoutfs_quorum_term[1h])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The leader of ScoutFS volume {{ $labels.fsid }} has changed {{ $value }} times within an hour"
          description: "Hosts or the network between them are overloaded. scoutfs quorum watch shows late heartbeats."

      - alert: ScoutfsArchiveCopiesLate
        expr: max by (fsid) (scoutfs_archive_oldest_uncopied_seconds - 2 * scoutfs_archive_copy_after_seconds) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Data on ScoutFS volume {{ $labels.fsid }} has been without a copy for too long"
          description: "scoutfs archive status names the oldest file."

      - alert: ScoutfsArchiveCatalogLate
        expr: min by (fsid) (scoutfs_archive_catalog_age_seconds) > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The catalog of ScoutFS volume {{ $labels.fsid }} is {{ $value | humanizeDuration }} old"
          description: "A restore would miss the changes since then."

      - alert: ScoutfsArchiveServiceDown
        expr: scoutfs_archive_worker_up == 0 or scoutfs_archive_recaller_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive service is not working on {{ $labels.instance }}"
          description: "See systemctl status scoutfs-archive."

      - alert: ScoutfsArchiveFailing
        expr: scoutfs_archive_faults > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archiver of ScoutFS volume {{ $labels.fsid }} is failing"
          description: "scoutfs archive status on {{ $labels.instance }} has the reason."

      - alert: ScoutfsArchiveFilesWithoutCopy
        expr: max by (fsid, state) (scoutfs_archive_files{state=~"lost|failed"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} files of ScoutFS volume {{ $labels.fsid }} have no usable copy"
          description: "scoutfs archive status names them."

      - alert: ScoutfsArchiveConflict
        expr: max by (fsid) (scoutfs_archive_files{state="conflict"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} files of ScoutFS volume {{ $labels.fsid }} disagree with their archived copies"
          description: "scoutfs archive status names them. Both sides are kept until you run scoutfs archive resolve."

      - alert: ScoutfsArchiveDamaged
        expr: max by (fsid) (scoutfs_archive_audit_findings) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The last audit has found damage in the archive of ScoutFS volume {{ $labels.fsid }}"
          description: "scoutfs archive status has the findings."

      - alert: ScoutfsArchiveAuditLate
        expr: min by (fsid) (scoutfs_archive_audit_age_seconds) > 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive of ScoutFS volume {{ $labels.fsid }} was last audited {{ $value | humanizeDuration }} ago"
          description: "Run scoutfs archive collect to see why."

      - alert: ScoutfsArchiveOnHold
        expr: max by (fsid) (scoutfs_archive_on_hold) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive may have files that ScoutFS volume {{ $labels.fsid }} has lost"
          description: "Nothing is deleted from it meanwhile. scoutfs archive status says how to bring them back."
