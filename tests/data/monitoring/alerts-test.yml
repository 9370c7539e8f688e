# Tests of the alert rules: promtool test rules alerts-test.yml
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy volume
    interval: 1m
    input_series:
      - {series: 'scoutfs_status{fsid="1", instance="a"}', values: "0x180"}
      - {series: 'scoutfs_mounts{instance="a"}', values: "1x180"}
      - {series: 'scoutfs_mount_up{fsid="1", instance="a", mountpoint="/mnt"}', values: "1x180"}
      - {series: 'scoutfs_quorum_slots{fsid="1", instance="a"}', values: "3x180"}
      - {series: 'scoutfs_quorum_members{fsid="1", instance="a"}', values: "3x180"}
      - {series: 'scoutfs_quorum_term{fsid="1", instance="a"}', values: "7x60 8x120"}
      - {series: 'scoutfs_free_bytes{fsid="1", instance="a", device="data"}', values: "500x180"}
      - {series: 'scoutfs_size_bytes{fsid="1", instance="a", device="data"}', values: "1000x180"}
      - {series: 'scoutfs_last_commit_timestamp_seconds{fsid="1", instance="a", mountpoint="/mnt"}', values: "-5+60x180"}
      - {series: 'scoutfs_request_errors_total{fsid="1", instance="a", mountpoint="/mnt", reason="damage"}', values: "2x180"}
      - {series: 'scoutfs_fence_requests{fsid="1", instance="a", mountpoint="/mnt", state="fenced"}', values: "1x180"}
      - {series: 'scoutfs_stall_seconds{fsid="1", instance="a", mountpoint="/mnt", state="hanging"}', values: "2x180"}
      - {series: 'scoutfs_node_stall_seconds{fsid="1", instance="a", address="b", rid="2", state="hanging"}', values: "2x180"}
      - {series: 'scoutfs_last_fence_age_seconds{fsid="1", instance="a", address="b"}', values: "0+60x180"}
    promql_expr_test:
      - {expr: count(ALERTS) or vector(0), eval_time: 170m, exp_samples: [{labels: "{}", value: 0}]}

  - name: a volume with every problem
    interval: 1m
    input_series:
      - {series: 'scoutfs_status{fsid="1", instance="a"}', values: "2x180"}
      - {series: 'scoutfs_status{fsid="1", instance="c"}', values: "3x180"}
      - {series: 'scoutfs_mounts{instance="b"}', values: "0x180"}
      - {series: 'scoutfs_mount_up{fsid="1", instance="a", mountpoint="/mnt"}', values: "0x180"}
      - {series: 'scoutfs_quorum_slots{fsid="1", instance="a"}', values: "3x180"}
      - {series: 'scoutfs_quorum_members{fsid="1", instance="a"}', values: "2x180"}
      - {series: 'scoutfs_quorum_term{fsid="1", instance="a"}', values: "7+1x180"}
      - {series: 'scoutfs_free_bytes{fsid="1", instance="a", device="data"}', values: "90-0.1x180"}
      - {series: 'scoutfs_size_bytes{fsid="1", instance="a", device="data"}', values: "1000x180"}
      - {series: 'scoutfs_last_commit_timestamp_seconds{fsid="1", instance="a", mountpoint="/mnt"}', values: "0x180"}
      - {series: 'scoutfs_request_errors_total{fsid="1", instance="a", mountpoint="/mnt", reason="damage"}', values: "2+1x180"}
      - {series: 'scoutfs_request_errors_total{fsid="1", instance="a", mountpoint="/mnt", reason="internal"}', values: "2+1x180"}
      - {series: 'scoutfs_fence_requests{fsid="1", instance="a", mountpoint="/mnt", state="waiting"}', values: "1x180"}
      - {series: 'scoutfs_event_loop_longest_stall_seconds{fsid="1", instance="a", mountpoint="/mnt"}', values: "2x180"}
      - {series: 'scoutfs_wait_seconds{fsid="1", instance="a", mountpoint="/mnt", for="lock"}', values: "0+60x180"}
      - {series: 'scoutfs_node_stall_seconds{fsid="1", instance="a", address="b", rid="2", state="hanging"}', values: "0+60x180"}
      - {series: 'scoutfs_last_fence_age_seconds{fsid="1", instance="a", address="b"}', values: "30x180"}
      - {series: 'scoutfs_archive_oldest_uncopied_seconds{fsid="1", instance="a"}', values: "5000x180"}
      - {series: 'scoutfs_archive_copy_after_seconds{fsid="1", instance="a"}', values: "600x180"}
      - {series: 'scoutfs_archive_catalog_age_seconds{fsid="1", instance="a"}', values: "5000x180"}
      - {series: 'scoutfs_archive_recaller_up{fsid="1", instance="a"}', values: "0x180"}
      - {series: 'scoutfs_archive_faults{fsid="1", instance="a"}', values: "1x180"}
      - {series: 'scoutfs_archive_files{fsid="1", instance="a", state="lost"}', values: "1x180"}
      - {series: 'scoutfs_archive_files{fsid="1", instance="a", state="conflict"}', values: "1x180"}
      - {series: 'scoutfs_archive_audit_findings{fsid="1", instance="a"}', values: "1x180"}
      - {series: 'scoutfs_archive_audit_age_seconds{fsid="1", instance="a"}', values: "2000000x180"}
      - {series: 'scoutfs_archive_on_hold{fsid="1", instance="a"}', values: "1x180"}
    promql_expr_test:
      # each rule of alerts.yml fires
      - {expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))', eval_time: 170m, exp_samples: [{labels: "{}", value: 25}]}
