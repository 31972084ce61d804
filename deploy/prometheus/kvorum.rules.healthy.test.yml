# promtool test rules kvorum.rules.healthy.test.yml
#
# No alert may fire in these scenarios. For each alert, at least one scenario must have series for all
# the metrics that the alert reads. The query `ever` lists the alerts that have fired since the start.

rule_files: [kvorum.rules.yml]
evaluation_interval: 30s
group_eval_order: [kvorum.records, kvorum.availability, kvorum.disk, kvorum.backups, kvorum.replication, kvorum.load, kvorum.queues]

tests:
  - name: busy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x120"}
      - {series: 'kvorum_node_info{job="kvorum", instance="n1", version="0.3.0"}', values: "1x120"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "1x120"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="disk"}', values: "1x120"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="leader"}', values: "1x120"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x120"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x120"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="1"}', values: "1x120"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n2"}', values: "1x120"}
      - {series: 'kvorum_group_term{job="kvorum", instance="n1", group="1"}', values: "1x60 2 3 4x60"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n1"}', values: "0x120"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="log"}', values: "90e9-1e6x120"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="state"}', values: "900e9-1e6x120"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.01"}', values: "0+59700x120"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.1"}', values: "0+59700x120"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.25"}', values: "0+60000x120"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}', values: "0+60000x120"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n2"}', values: "20 5000 30 9000 4000 10 3000x7 40x110"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n1", group="1"}', values: "0x120"}
      - {series: 'kvorum_snapshots_installed_total{job="kvorum", instance="n1"}', values: "0x60 1x60"}
      - {series: 'kvorum_limit_used{job="kvorum", instance="n1", limit="sessions_max"}', values: "79x20 95x2 79x200"}
      - {series: 'kvorum_limit_capacity{job="kvorum", instance="n1", limit="sessions_max"}', values: "100x224"}
      # n1 briefly uses 90% of its storage quota during a compaction. n2 has no quota.
      - {series: 'kvorum_storage_quota_bytes{job="kvorum", instance="n1"}', values: "10e9x120"}
      - {series: 'kvorum_storage_used_bytes{job="kvorum", instance="n1"}', values: "7.9e9x60 9e9x4 6e9x55"}
      - {series: 'kvorum_storage_quota_exceeded{job="kvorum", instance="n1"}', values: "0x120"}
      - {series: 'kvorum_storage_quota_bytes{job="kvorum", instance="n2"}', values: "0x120"}
      - {series: 'kvorum_storage_used_bytes{job="kvorum", instance="n2"}', values: "50e9x120"}
      # Every scrape sees transactions in flight. One client crashes, and its transaction times out.
      - {series: 'kvorum_group_transactions{job="kvorum", instance="n1", group="1"}', values: "40x120"}
      - {series: 'kvorum_group_oldest_transaction_age_seconds{job="kvorum", instance="n1", group="1"}', values: "0.02x60 15 61 0.02x60"}
      # The workers need ten minutes for a burst of jobs. Many other jobs are delayed.
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="mail", state="waiting"}', values: "3x60 50000-5000x10 3x50"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="mail", state="delayed"}', values: "90000x120"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="mail", state="failed"}', values: "0x120"}
      - {series: 'kvorum_queue_oldest_job_age_seconds{job="kvorum", instance="n1", queue="mail"}', values: "1x60 0+60x10 1x50"}
      # Another queue is paused for 45 minutes.
      - {series: 'kvorum_queue_paused{job="kvorum", instance="n1", queue="sms"}', values: "0x10 1x45 0x65"}
      - {series: 'kvorum_queue_halted_groups{job="kvorum", instance="n1", queue="sms"}', values: "0x120"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="sms", state="waiting"}', values: "0x10 5000x45 0x65"}
      - {series: 'kvorum_queue_oldest_job_age_seconds{job="kvorum", instance="n1", queue="sms"}', values: "0x10 0+60x45 0x65"}
      # Prometheus may not read two other queues, and one scrape is too slow.
      - {series: 'kvorum_queues_omitted{job="kvorum", instance="n1", reason="permission"}', values: "2x120"}
      - {series: 'kvorum_queues_omitted{job="kvorum", instance="n1", reason="error"}', values: "0x60 1 0x60"}
      # A million keys expire together.
      - {series: 'kvorum_group_expiry_lag_seconds{job="kvorum", instance="n1", group="1"}', values: "0.02x60 60+60x3 0.02x60"}
      - {series: 'kvorum_loop_lag_seconds{job="kvorum", instance="n1"}', values: "0.05x30 0.4 0.05 0.9 0.3 0.05x90"}
      - {series: 'kvorum_refusals_total{job="kvorum", instance="n1", code="busy"}', values: "0x60 5000x60"}
      - {series: 'kvorum_refusals_total{job="kvorum", instance="n1", code="not_leader"}', values: "0+600x120"}
      # A port scan that lasts three minutes, and another one an hour later.
      - {series: 'kvorum_connections_rejected_total{job="kvorum", instance="n1", limit="pending_connections"}', values: "0x20 900 1800 2700x60 3600x40"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "31536000x120"}
      - {series: 'kvorum_certificate_lifetime_seconds{job="kvorum", instance="n1", certificate="node"}', values: "31536000x120"}
      # The test starts at Unix time 0. The next backup is two hours late.
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n1", group="1"}', values: "-90000x59 3600x60"}
      # Continuous backup pauses briefly, n2 misses its reports, and another cluster saves hourly.
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n1", archive="/a"}', values: "8x30 60+60x7 8x80"}
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n2", archive="/a"}', values: "8+60x120"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum", instance="n1", archive="/a"}', values: "10x120"}
      - {series: 'kvorum_archive_damaged{job="kvorum", instance="n1", archive="/a"}', values: "0x120"}
      - {series: 'kvorum_archive_gap_timestamp_seconds{job="kvorum", instance="n1", archive="/a"}', values: "0x120"}
      - {series: 'kvorum_archive_lag_seconds{job="kvorum-other", instance="n1", archive="/a"}', values: "0+60x60 0+60x59"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum-other", instance="n1", archive="/a"}', values: "3600x120"}
    promql_expr_test:
      - {expr: &ever 'count_over_time(ALERTS{alertstate="firing"}[1d])', eval_time: 2h, exp_samples: []}

  - name: rolling upgrade of five nodes, each of which is down for 90 seconds
    interval: 30s
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x9 0x2 1x46"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n1"}', values: "0x9 stale _ _ 390x46"}
      - {series: 'up{job="kvorum", instance="n2"}', values: "1x13 0x2 1x42"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n2"}', values: "0x13 stale _ _ 510x42"}
      - {series: 'up{job="kvorum", instance="n3"}', values: "1x17 0x2 1x38"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n3"}', values: "0x17 stale _ _ 630x38"}
      - {series: 'up{job="kvorum", instance="n4"}', values: "1x21 0x2 1x34"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n4"}', values: "0x21 stale _ _ 750x34"}
      - {series: 'up{job="kvorum", instance="n5"}', values: "1x25 0x2 1x30"}
      - {series: 'process_start_time_seconds{job="kvorum", instance="n5"}', values: "0x25 stale _ _ 870x30"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x9 stale _ _ 1x46"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x9 stale _ _ 1x46"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "_x13 1x50"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="leader"}', values: "1x9 stale _ _ 0 1x45"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "1x9 stale _ _ 1x4 0x2 1x38"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n2", group="0"}', values: "1x13 stale _ _ 1x42"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n2", group="1"}', values: "1x13 stale _ _ 1x42"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n2"}', values: "_x17 1x50"}
      - {series: 'kvorum_check{job="kvorum", instance="n2", check="leader"}', values: "1x13 stale _ _ 0 1x41"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n2", peer="n3"}', values: "1x13 stale _ _ 1 0x3 1x37"}
      # Each node hands over the leadership of the catalog and gets it back.
      - {series: 'kvorum_group_term{job="kvorum", instance="n1", group="0"}', values: "1x9 stale _ _ 3+1x8 11x40"}
      # Both partitions have three replicas, so one of them lacks a spare voter throughout.
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n4", group="1"}', values: "1x9 0x11 1x40"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="2"}', values: "1x17 0x11 1x30"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n3"}', values: "0x17 2000+2000x3 3000 0x40"}
      # Short-lived certificates, and a backup that only n1 knows.
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "72000x9 stale _ _ 72000x46"}
      - {series: 'kvorum_certificate_lifetime_seconds{job="kvorum", instance="n1", certificate="node"}', values: "86400x9 stale _ _ 86400x46"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n1", group="1"}', values: "_x13 -3600x50"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n2", group="1"}', values: "_x17 -200000x45"}
    promql_expr_test:
      - {expr: *ever, eval_time: 29m, exp_samples: []}

  - name: compaction sawtooth, and single imports
    interval: 5m
    input_series:
      # A new node whose first minutes would fill the disk within hours.
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="state"}', values: "20e9-1e9x2 18e9x150"}
      # Compactions every half hour, every two hours and every five hours.
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n2", directory="state"}', values: "10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5 10e9-0.6e9x5"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n3", directory="state"}', values: "20e9-0.25e9x23 20e9-0.25e9x23 20e9-0.25e9x23 20e9-0.25e9x23 20e9-0.25e9x23 20e9-0.25e9x23 20e9-0.25e9x23"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n4", directory="state"}', values: "30e9-0.2e9x59 30e9-0.2e9x59 30e9-0.2e9x59"}
      # An import uses a third of the free space within half an hour.
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n5", directory="state"}', values: "90e9x80 85e9-5e9x5 60e9x70"}
    promql_expr_test:
      - {expr: *ever, eval_time: 12h, exp_samples: []}

  - name: a 24-hour certificate is renewed after 16 hours
    interval: 5m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x30"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "32400x11 90000x20"}
      - {series: 'kvorum_certificate_lifetime_seconds{job="kvorum", instance="n1", certificate="node"}', values: "86400x30"}
    promql_expr_test:
      - {expr: *ever, eval_time: 2h30m, exp_samples: []}

  - name: backups of a new cluster, and of a cluster with a node that lags
    interval: 5m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x30"}
      - {series: 'kvorum_node_info{job="kvorum", instance="n1", version="0.3.0"}', values: "1x30"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n1", group="1"}', values: "0x20 6300x10"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum-other", instance="n1", group="1"}', values: "-3600x30"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum-other", instance="n2", group="1"}', values: "-500000x30"}
    promql_expr_test:
      - {expr: *ever, eval_time: 2h30m, exp_samples: []}

  - name: a cluster is replaced by one with fewer partitions
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x30"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "2x9 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x30"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x30"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="2"}', values: "1x9 stale"}
    promql_expr_test:
      - {expr: *ever, eval_time: 30m, exp_samples: []}
