# promtool test rules kvorum.rules.test.yml
#
# Each alert fires for its failure and keeps firing. kvorum.rules.healthy.test.yml tests the opposite.
#
# The query `for_three_hours` lists all alerts that fired in the three hours before eval_time. The
# value is 1 if the alert fired without interruption. The query `now` lists the firing alerts.

rule_files: [kvorum.rules.yml]
evaluation_interval: 2m
group_eval_order: [kvorum.records, kvorum.availability, kvorum.disk, kvorum.backups, kvorum.replication, kvorum.load, kvorum.queues]

tests:
  - name: one node of three is down
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x240"}
      - {series: 'up{job="kvorum", instance="n3"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "2x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="2"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n3", group="1"}', values: "1x4 stale _x209 1x20"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="1"}', values: "1x4 0x209 1x20"}
      # The leader of this partition changes.
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="2"}', values: "1x4 0x95 stale"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n2", group="2"}', values: "_x102 0x112 1x20"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n3"}', values: "0x4 0+1000x209 0x20"}
    promql_expr_test:
      - expr: &for_three_hours 'max without (alertstate) (count_over_time(ALERTS{alertstate="firing"}[3h])) >= bool 90'
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n3"}', value: 1}
          - {labels: '{alertname="KvorumNoSpareNode", severity="warning", job="kvorum"}', value: 1}
      - {expr: &now 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - {expr: *now, eval_time: 3h40m, exp_samples: []}

  - name: all nodes of one cluster are down while another cluster with the same node names is healthy
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x4 0x209 1x20"}
      - {series: 'up{job="kvorum", instance="n2"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "2x4 stale _x209 2x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x4 stale _x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x4 stale _x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="2"}', values: "1x4 stale _x209 1x20"}
      - {series: 'up{job="kvorum-other", instance="n1"}', values: "1x240"}
      - {series: 'kvorum_partitions{job="kvorum-other", instance="n1"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum-other", instance="n1", group="0"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum-other", instance="n1", group="1"}', values: "1x240"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoLeader", severity="critical", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n2"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: Prometheus starts during a total outage
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "0x240"}
      - {series: 'up{job="postgres", instance="db"}', values: "0x240"}
    alert_rule_test:
      - alertname: KvorumNoLeader
        eval_time: 3h
        exp_alerts:
          - exp_labels: {job: kvorum, severity: critical}
            exp_annotations:
              summary: No node of kvorum responds
              description: >-
                A group (a partition or the catalog) has no leader, or no node responds. A group
                accepts no writes if most of its nodes are down or disconnected. 'kvorum status'
                shows which ones. Restart or reconnect them. Only if they are permanently lost,
                recover from a survivor or restore a backup.
              manual: docs/operate/troubleshooting.md#no-leader
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoLeader", severity="critical", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n1"}', value: 1}

  - name: all groups lose their quorum
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x240"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "3x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="2"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="3"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="leader"}', values: "1x4 0x209 1x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoLeader", severity="critical", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumNodeNotReady", severity="warning", job="kvorum", instance="n1", check="leader"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: no monitored node holds one of the partitions
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x240"}
      - {series: 'kvorum_partitions{job="kvorum", instance="n1"}', values: "2x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x240"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoLeader", severity="critical", job="kvorum"}', value: 1}

  - name: all replicas of a partition are down, and no node reports the number of partitions
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x240"}
      - {series: 'up{job="kvorum", instance="n2"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="0"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x240"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n2", group="2"}', values: "1x4 stale _x209 1x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoLeader", severity="critical", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n2"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: a link between two of three nodes is broken
    interval: 1m
    input_series:
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n2", peer="n3"}', values: "1x240"}
      - {series: 'kvorum_peer_connected{job="kvorum-other", instance="n1", peer="n2"}', values: "0x240"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n2"}', values: "1x240"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumPeersCutOff", severity="warning", job="kvorum", peer="n3"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: an election every five minutes, without restarts and with a crash loop
    interval: 5m
    input_series:
      - {series: 'kvorum_group_term{job="kvorum", instance="n1", group="1"}', values: "1+1x60"}
      - {series: 'kvorum_group_term{job="kvorum", instance="n1", group="2"}', values: "1+1x60"}
      - {series: 'kvorum_group_term{job="kvorum-other", instance="n1", group="1"}', values: "1+1x60"}
      - {series: 'process_start_time_seconds{job="kvorum-other", instance="n2"}', values: "0+300x60"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 4h
        exp_samples:
          - {labels: '{alertname="KvorumLeaderKeepsChanging", severity="warning", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumLeaderKeepsChanging", severity="warning", job="kvorum-other"}', value: 1}

  - name: a disk loses 2 GB per hour under a sawtooth, and is then enlarged
    interval: 5m
    input_series:
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="state"}', values: "50e9-0.5e9x11 48e9-0.5e9x11 46e9-0.5e9x11 44e9-0.5e9x11 42e9-0.5e9x11 40e9-0.5e9x11 38e9-0.5e9x11 36e9-0.5e9x11 34e9-0.5e9x11 32e9-0.5e9x11 30e9-0.5e9x11 200e9x10"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n2", directory="state"}', values: "500e9-0.2e9x140"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 10h54m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFilling", severity="warning", job="kvorum", instance="n1"}', value: 1}
      - {expr: *now, eval_time: 11h6m, exp_samples: []}

  - name: a disk fills within three hours and stays full
    interval: 1m
    input_series:
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="state"}', values: "90e9-0.5e9x179 0.1e9x120"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 4h40m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFilling", severity="warning", job="kvorum", instance="n1"}', value: 1}
      - {expr: *now, eval_time: 30m, exp_samples: []}

  - name: a large state disk fills, while the small log disk has less free space
    interval: 5m
    input_series:
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="log"}', values: "5e9x140"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n1", directory="state"}', values: "200e9-1e9x140"}
      # Both directories of n2 are on one disk, which must cause only one alert.
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n2", directory="log"}', values: "0.5e9x140"}
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n2", directory="state"}', values: "0.5e9x140"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 10h54m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFilling", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: '{alertname="KvorumDiskFilling", severity="warning", job="kvorum", instance="n2"}', value: 1}

  - name: one node approaches its storage quota, and another exceeds it
    interval: 1m
    input_series:
      - {series: 'kvorum_storage_quota_bytes{job="kvorum", instance="n1"}', values: "10e9x240"}
      - {series: 'kvorum_storage_used_bytes{job="kvorum", instance="n1"}', values: "7e9x4 8.1e9x209 4e9x20"}
      - {series: 'kvorum_storage_quota_exceeded{job="kvorum", instance="n1"}', values: "0x240"}
      - {series: 'kvorum_storage_quota_exceeded{job="kvorum", instance="n2"}', values: "0x4 1x209 0x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumQuotaFilling", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: '{alertname="KvorumQuotaExceeded", severity="critical", job="kvorum", instance="n2"}', value: 1}
      - {expr: *now, eval_time: 3h45m, exp_samples: []}

  - name: a limit is nearly reached, the leader changes, and the limit is raised
    interval: 1m
    input_series:
      - {series: 'kvorum_limit_used{job="kvorum", instance="n1", limit="leases_max"}', values: "80x99 stale"}
      - {series: 'kvorum_limit_capacity{job="kvorum", instance="n1", limit="leases_max"}', values: "100x99 stale"}
      - {series: 'kvorum_limit_used{job="kvorum", instance="n2", limit="leases_max"}', values: "_x100 80x135"}
      - {series: 'kvorum_limit_capacity{job="kvorum", instance="n2", limit="leases_max"}', values: "_x100 100x114 101x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumLimitNearlyReached", severity="warning", job="kvorum", limit="leases_max"}', value: 1}
      - {expr: *now, eval_time: 3h45m, exp_samples: []}

  - name: full and slow disks
    interval: 1m
    input_series:
      - {series: 'kvorum_directory_free_bytes{job="kvorum", instance="n2", directory="state"}', values: "0.1e9x214 50e9x20"}
      - {series: 'kvorum_check{job="kvorum", instance="n2", check="disk"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_check{job="kvorum", instance="n3", check="sync"}', values: "1x4 0x209 1x20"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.1"}', values: "0+90x214 19360+100x20"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.25"}', values: "0+100x235"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}', values: "0+100x235"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFilling", severity="warning", job="kvorum", instance="n2"}', value: 1}
          - {labels: '{alertname="KvorumDiskFull", severity="critical", job="kvorum", instance="n2", check="disk"}', value: 1}
          - {labels: '{alertname="KvorumDiskHung", severity="critical", job="kvorum", instance="n3", check="sync"}', value: 1}
          - {labels: '{alertname="KvorumSlowSyncs", severity="warning", job="kvorum", instance="n1"}', value: 1}
      - {expr: *now, eval_time: 3h45m, exp_samples: []}

  - name: a replica stays behind in two partitions, across a leader change
    interval: 1m
    input_series:
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "1x240"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n2", peer="n3"}', values: "1x240"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n3"}', values: "2000+100x99 stale"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n2", group="1", peer="n3"}', values: "_x102 12000-10x50 11500x61 0x20"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="2", peer="n3"}', values: "5000x60 0x180"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumReplicaFallsBehind", severity="warning", job="kvorum", peer="n3"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: replicas of two partitions differ, across a leader change
    interval: 1m
    input_series:
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n1", group="1"}', values: "1x99 0x140"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n1", group="2"}', values: "1x99 0x140"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n2", group="1"}', values: "0x109 1x104 0x20"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n2", group="2"}', values: "0x109 1x104 0x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumReplicasDiffer", severity="critical", job="kvorum"}', value: 1}
      - {expr: *now, eval_time: 3h52m, exp_samples: []}

  - name: a node installs a snapshot every five minutes
    interval: 5m
    input_series:
      - {series: 'kvorum_group_term{job="kvorum", instance="n2", group="1"}', values: "1x50"}
      - {series: 'kvorum_snapshots_installed_total{job="kvorum", instance="n2"}', values: "0+1x50"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumSnapshotsAgainAndAgain", severity="warning", job="kvorum", instance="n2"}', value: 1}

  - name: a transaction stays in doubt in two partitions
    interval: 1m
    input_series:
      - {series: 'kvorum_group_oldest_transaction_age_seconds{job="kvorum", instance="n1", group="1"}', values: "0+60x214 0x20"}
      - {series: 'kvorum_group_oldest_transaction_age_seconds{job="kvorum", instance="n1", group="2"}', values: "0+60x214 0x20"}
      - {series: 'kvorum_group_oldest_transaction_age_seconds{job="kvorum", instance="n2", group="1"}', values: "0+60x214 0x20"}
      - {series: 'kvorum_group_oldest_transaction_age_seconds{job="kvorum", instance="n2", group="2"}', values: "0+60x214 0x20"}
      - {series: 'kvorum_group_transactions{job="kvorum", instance="n3", group="1"}', values: "1x214 0x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumTransactionsInDoubt", severity="warning", job="kvorum"}', value: 1}
      - {expr: *now, eval_time: 2m, exp_samples: []}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: expiry lags for hours, also after a change of leader
    interval: 1m
    input_series:
      - {series: 'kvorum_group_expiry_lag_seconds{job="kvorum", instance="n1", group="1"}', values: "0+30x100 0x133"}
      - {series: 'kvorum_group_expiry_lag_seconds{job="kvorum", instance="n2", group="1"}', values: "0x100 3000x113 0x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumExpiryLags", severity="warning", job="kvorum"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: an overloaded node stalls in most scrapes, and rejects requests and connections
    interval: 1m
    input_series:
      - {series: 'kvorum_loop_lag_seconds{job="kvorum", instance="n1"}', values: "0.6x30 0.1 0.6x60 0.1 0.6x60 0.1 0.6x59 0.01x20"}
      - {series: 'kvorum_refusals_total{job="kvorum", instance="n1", code="busy"}', values: "0+600x214 128400x20"}
      - {series: 'kvorum_connections_rejected_total{job="kvorum", instance="n1", limit="open_files"}', values: "0+1x214 214x20"}
      - {series: 'kvorum_connections_rejected_total{job="kvorum", instance="n1", limit="client_streams"}', values: "7x235"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumStandsStill", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: '{alertname="KvorumBusy", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: '{alertname="KvorumConnectionsRejected", severity="warning", job="kvorum", instance="n1", limit="open_files"}', value: 1}
      - {expr: *now, eval_time: 3h45m, exp_samples: []}

  - name: certificates expire in twenty days and in two days, and are then renewed
    interval: 1m
    input_series:
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="ca"}', values: "1728000x250 31536000x9"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n2", certificate="node"}', values: "172800x250 31536000x9"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 4h6m
        exp_samples:
          - {labels: '{alertname="KvorumCertificateExpires", severity="warning", job="kvorum", instance="n1", certificate="ca"}', value: 1}
          - {labels: '{alertname="KvorumCertificateExpires", severity="warning", job="kvorum", instance="n2", certificate="node"}', value: 1}
          - {labels: '{alertname="KvorumCertificateExpiresNow", severity="critical", job="kvorum", instance="n2", certificate="node"}', value: 1}
      - {expr: *now, eval_time: 4h15m, exp_samples: []}

  - name: a certificate with a lifetime of 24 hours expires at 8h, which fails the scrape
    interval: 5m
    input_series:
      - {series: 'up{job="kvorum", instance="n2"}', values: "1x120"}
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x95 0x24"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "28800x95 stale"}
      - {series: 'kvorum_certificate_lifetime_seconds{job="kvorum", instance="n1", certificate="node"}', values: "86400x95 stale"}
    alert_rule_test:
      - alertname: KvorumCertificateExpiresNow
        eval_time: 9h
        exp_alerts:
          - exp_labels: {job: kvorum, instance: n1, certificate: node, severity: critical}
            exp_annotations:
              summary: A certificate of n1 (node) may have expired
              description: >-
                A certificate expires within three days or, if it is valid for less than eight days,
                within a tenth of its lifetime. Renew the certificate now. After it expires, clients
                and peers cannot connect to the node, and writes stop unless the other nodes form a
                quorum.
              manual: docs/operate/security.md#certificate-renewal
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 9h30m
        exp_samples:
          - {labels: '{alertname="KvorumCertificateExpires", severity="warning", job="kvorum", instance="n1", certificate="node"}', value: 1}
          - {labels: '{alertname="KvorumCertificateExpiresNow", severity="critical", job="kvorum", instance="n1", certificate="node"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n1"}', value: 0}
      - {expr: *now, eval_time: 2h, exp_samples: []}

  - name: the last backup of one partition is old, and the only node that knows it goes down
    interval: 1m
    input_series:
      # The test starts at Unix time 0, so this backup is 36 hours old.
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n1", group="1"}', values: "-129600x59 stale _x154 12900x20"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n2", group="1"}', values: "-500000x240"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n2", group="2"}', values: "1x240"}
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x59 0x154 1x20"}
      - {series: 'up{job="kvorum", instance="n2"}', values: "1x240"}
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum-other", instance="n1", group="1"}', values: "1x240"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumBackupTooOld", severity="warning", job="kvorum"}', value: 1}
          - {labels: '{alertname="KvorumNodeDown", severity="warning", job="kvorum", instance="n1"}', value: 0}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: a cluster has no backup, and its only node restarts
    interval: 5m
    input_series:
      - {series: 'kvorum_group_backup_timestamp_seconds{job="kvorum", instance="n1", group="1"}', values: "0x199 stale 0x270 141600x5"}
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x199 0 1x280"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 39h10m
        exp_samples:
          - {labels: '{alertname="KvorumNoBackup", severity="warning", job="kvorum"}', value: 1}
      - {expr: *now, eval_time: 35h55m, exp_samples: []}
      - {expr: *now, eval_time: 39h25m, exp_samples: []}

  - name: continuous backup stops, and is later turned off
    interval: 1m
    input_series:
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n1", archive="/a"}', values: "5+60x214 stale"}
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n2", archive="/a"}', values: "5+60x59 stale"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum", instance="n1", archive="/a"}', values: "10x214 stale"}
      - {series: 'kvorum_archive_lag_seconds{job="kvorum-other", instance="n1", archive="/a"}', values: "5x240"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum-other", instance="n1", archive="/a"}', values: "10x240"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumArchiveLags", severity="warning", job="kvorum", archive="/a"}', value: 1}
      - {expr: *now, eval_time: 3h36m, exp_samples: []}

  - name: one of three archives stops, and another is damaged and has a gap
    interval: 1m
    input_series:
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n1", archive="/a"}', values: "5+60x29 stale"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum", instance="n1", archive="/a"}', values: "10x29 stale"}
      - {series: 'kvorum_archive_lag_seconds{job="kvorum", instance="n1", archive="/b"}', values: "5x1500"}
      - {series: 'kvorum_archive_interval_seconds{job="kvorum", instance="n1", archive="/b"}', values: "10x1500"}
      - {series: 'kvorum_archive_damaged{job="kvorum", instance="n1", archive="/b"}', values: "0x1500"}
      - {series: 'kvorum_archive_gap_timestamp_seconds{job="kvorum", instance="n1", archive="/b"}', values: "0x1500"}
      - {series: 'kvorum_archive_damaged{job="kvorum", instance="n1", archive="/c"}', values: "1x300 0x1200"}
      - {series: 'kvorum_archive_gap_timestamp_seconds{job="kvorum", instance="n1", archive="/c"}', values: "60x1500"}
    promql_expr_test:
      - expr: count by (alertname, archive) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvorumArchiveLags", archive="/a"}', value: 1}
          - {labels: '{alertname="KvorumArchiveDamaged", archive="/c"}', value: 1}
          - {labels: '{alertname="KvorumArchiveGap", archive="/c"}', value: 1}
      - expr: *for_three_hours
        eval_time: 3h40m
        exp_samples:
          - {labels: '{alertname="KvorumArchiveDamaged", severity="warning", job="kvorum", archive="/c"}', value: 1}
          - {labels: '{alertname="KvorumArchiveGap", severity="warning", job="kvorum", archive="/c"}', value: 1}
      - {expr: *now, eval_time: 24h10m, exp_samples: []}

  - name: the workers of a queue stop, and its partition changes its leader
    interval: 1m
    input_series:
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="mail", state="waiting"}', values: "2000x99 stale"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n2", queue="mail", state="waiting"}', values: "_x101 2000x112 0x20"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="mail", state="failed"}', values: "1x214 0x20"}
      - {series: 'kvorum_queue_oldest_job_age_seconds{job="kvorum", instance="n1", queue="mail"}', values: "0+60x214 0x20"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumQueueBacklog", severity="warning", job="kvorum", queue="mail"}', value: 1}
          - {labels: '{alertname="KvorumQueueJobTooOld", severity="warning", job="kvorum", queue="mail"}', value: 1}
          - {labels: '{alertname="KvorumQueueJobsFailed", severity="warning", job="kvorum", queue="mail"}', value: 1}
      - {expr: *now, eval_time: 3h40m, exp_samples: []}

  - name: one queue is paused, one has a halted group, and one has a slow group
    interval: 1m
    input_series:
      - {series: 'kvorum_queue_paused{job="kvorum", instance="n1", queue="paused"}', values: "1x274 0x20"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="paused", state="waiting"}', values: "2000x274 0x20"}
      - {series: 'kvorum_queue_oldest_job_age_seconds{job="kvorum", instance="n1", queue="paused"}', values: "0+60x274 0x20"}
      - {series: 'kvorum_queue_halted_groups{job="kvorum", instance="n1", queue="halted"}', values: "1x274 0x20"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="halted", state="blocked"}', values: "2000x274 0x20"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="halted", state="waiting"}', values: "3x294"}
      - {series: 'kvorum_queue_paused{job="kvorum", instance="n1", queue="slow"}', values: "0x294"}
      - {series: 'kvorum_queue_halted_groups{job="kvorum", instance="n1", queue="slow"}', values: "0x294"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="slow", state="blocked"}', values: "2000x274 0x20"}
      - {series: 'kvorum_queue_jobs{job="kvorum", instance="n1", queue="slow", state="waiting"}', values: "0x294"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 4h30m
        exp_samples:
          - {labels: '{alertname="KvorumQueuePaused", severity="warning", job="kvorum", queue="paused"}', value: 1}
          - {labels: '{alertname="KvorumQueueGroupsHalted", severity="warning", job="kvorum", queue="halted"}', value: 1}
          - {labels: '{alertname="KvorumQueueBacklog", severity="warning", job="kvorum", queue="slow"}', value: 1}
      - {expr: *now, eval_time: 4h40m, exp_samples: []}

  - name: Prometheus may read no queue of one cluster, and only some queues of another
    interval: 1m
    input_series:
      - {series: 'kvorum_queues_omitted{job="kvorum", instance="n1", reason="permission"}', values: "2x214 0x20"}
      - {series: 'kvorum_queues_omitted{job="other", instance="n1", reason="permission"}', values: "2x234"}
      - {series: 'kvorum_queues_omitted{job="other", instance="n1", reason="limit"}', values: "5x214 0x20"}
      - {series: 'kvorum_queue_jobs{job="other", instance="n1", queue="mail", state="waiting"}', values: "0x234"}
    promql_expr_test:
      - expr: *for_three_hours
        eval_time: 3h30m
        exp_samples:
          - {labels: '{alertname="KvorumQueuesOmitted", severity="warning", job="kvorum", reason="permission"}', value: 1}
          - {labels: '{alertname="KvorumQueuesOmitted", severity="warning", job="other", reason="limit"}', value: 1}
      - {expr: *now, eval_time: 3h40m, exp_samples: []}
