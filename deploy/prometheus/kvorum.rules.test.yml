# promtool test rules kvorum.rules.test.yml
#
# Each alert must fire for its failure, and none may fire in a healthy cluster.

rule_files: [kvorum.rules.yml]
evaluation_interval: 15s

tests:
  - name: healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x420"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="disk"}', values: "1x420"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="leader"}', values: "1x420"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x420"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="1"}', values: "1x420"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n2"}', values: "1x420"}
      - {series: 'kvorum_group_term{job="kvorum", instance="n1", group="1"}', values: "1x360 2 3 4x60"}
      - {series: 'kvorum_disk_free_bytes{job="kvorum", instance="n1"}', values: "90000000000-1000000x420"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.01"}', values: "0+600x420"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}', values: "0+600x420"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n2"}', values: "0 5000 0 9000 0x416"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n1", group="1"}', values: "0x420"}
      - {series: 'kvorum_snapshots_installed_total{job="kvorum", instance="n1"}', values: "0x300 1x120"}
      - {series: 'kvorum_group_transactions{job="kvorum", instance="n1", group="1"}', values: "3 0 2 1 0 4 0x414"}
      - {series: 'kvorum_loop_lag_seconds{job="kvorum", instance="n1"}', values: "0.01x100 0.4 0.01x319"}
      - {series: 'kvorum_refusals_total{job="kvorum", instance="n1", code="busy"}', values: "0x300 100x120"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "31536000x420"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[7h])', eval_time: 7h, exp_samples: []}

  - name: one node of three is killed
    interval: 15s
    input_series:
      - {series: 'up{job="kvorum", instance="n1"}', values: "1x60"}
      - {series: 'up{job="kvorum", instance="n3"}', values: "1x4 0x56"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x60"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n3", group="1"}', values: "1x4 stale"}
      - {series: 'kvorum_group_spare_voters{job="kvorum", instance="n1", group="1"}', values: "1x4 0x56"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "1x4 0x56"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n3"}', values: "0x4 0+1000x56"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumNodeDown", alertstate="firing", severity="warning", job="kvorum", instance="n3"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumNoSpareNode", alertstate="firing", severity="warning", job="kvorum", group="1"}', value: 1}

  - name: quorum loss, then loss of all replicas of another partition
    interval: 15s
    input_series:
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n1", group="1"}', values: "1x4 0x56"}
      - {series: 'kvorum_group_has_leader{job="kvorum", instance="n2", group="2"}', values: "1x4 stale"}
      - {series: 'kvorum_check{job="kvorum", instance="n1", check="leader"}', values: "1x4 0x56"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumNoLeader", alertstate="firing", severity="critical", job="kvorum", group="1"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumNoLeader", alertstate="firing", severity="critical", job="kvorum", group="2"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumNodeNotReady", alertstate="firing", severity="warning", job="kvorum", instance="n1", check="leader"}', value: 1}

  - name: broken link between two of three nodes, with frequent elections
    interval: 1m
    input_series:
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n3"}', values: "0x60"}
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n2", peer="n3"}', values: "1x60"}
      - {series: 'kvorum_group_term{job="kvorum", instance="n2", group="1"}', values: "1x10 2x10 3x10 4x10 5x10 6x10"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 58m
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumPeersCutOff", alertstate="firing", severity="warning", job="kvorum", peer="n3"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumLeaderKeepsChanging", alertstate="firing", severity="warning", job="kvorum", group="1"}', value: 1}

  - name: filling, full and slow disks
    interval: 1m
    input_series:
      - {series: 'kvorum_disk_free_bytes{job="kvorum", instance="n1"}', values: "20000000000-20000000x400"}
      - {series: 'kvorum_disk_free_bytes{job="kvorum", instance="n2"}', values: "100000000x400"}
      - {series: 'kvorum_check{job="kvorum", instance="n2", check="disk"}', values: "0x400"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.1"}', values: "0+90x400"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="0.25"}', values: "0+100x400"}
      - {series: 'kvorum_log_sync_duration_seconds_bucket{job="kvorum", instance="n1", le="+Inf"}', values: "0+100x400"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumDiskFilling", alertstate="firing", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumDiskFilling", alertstate="firing", severity="warning", job="kvorum", instance="n2"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumDiskFull", alertstate="firing", severity="critical", job="kvorum", instance="n2", check="disk"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumSlowSyncs", alertstate="firing", severity="warning", job="kvorum", instance="n1"}', value: 1}

  - name: lagging and diverged replicas, repeated snapshots, and transactions in doubt
    interval: 1m
    input_series:
      - {series: 'kvorum_peer_connected{job="kvorum", instance="n1", peer="n2"}', values: "1x60"}
      - {series: 'kvorum_replication_lag_entries{job="kvorum", instance="n1", group="1", peer="n2"}', values: "2000+100x60"}
      - {series: 'kvorum_group_states_differ{job="kvorum", instance="n1", group="1"}', values: "1x60"}
      - {series: 'kvorum_group_term{job="kvorum", instance="n2", group="1"}', values: "1x60"}
      - {series: 'kvorum_snapshots_installed_total{job="kvorum", instance="n2"}', values: "0+0.1x60"}
      - {series: 'kvorum_group_transactions{job="kvorum", instance="n1", group="1"}', values: "2x60"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumReplicaFallsBehind", alertstate="firing", severity="warning", job="kvorum", instance="n1", group="1", peer="n2"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumReplicasDiffer", alertstate="firing", severity="critical", job="kvorum", group="1"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumSnapshotsAgainAndAgain", alertstate="firing", severity="warning", job="kvorum", instance="n2"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumTransactionsInDoubt", alertstate="firing", severity="warning", job="kvorum", instance="n1", group="1"}', value: 1}

  - name: overloaded node
    interval: 1m
    input_series:
      - {series: 'kvorum_loop_lag_seconds{job="kvorum", instance="n1"}', values: "0.6x60"}
      - {series: 'kvorum_refusals_total{job="kvorum", instance="n1", code="busy"}', values: "0+600x60"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumStandsStill", alertstate="firing", severity="warning", job="kvorum", instance="n1"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumBusy", alertstate="firing", severity="warning", job="kvorum", instance="n1"}', value: 1}

  - name: certificates that expire in twenty days and in two days
    interval: 1m
    input_series:
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="ca"}', values: "1728000x120"}
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n2", certificate="node"}', values: "172800x120"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumCertificateExpires", alertstate="firing", severity="warning", job="kvorum", instance="n1", certificate="ca"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumCertificateExpires", alertstate="firing", severity="warning", job="kvorum", instance="n2", certificate="node"}', value: 1}
          - {labels: 'ALERTS{alertname="KvorumCertificateExpiresNow", alertstate="firing", severity="critical", job="kvorum", instance="n2", certificate="node"}', value: 1}

  - name: a 24-hour certificate that is not renewed
    interval: 1m
    input_series:
      - {series: 'kvorum_certificate_expiry_timestamp_seconds{job="kvorum", instance="n1", certificate="node"}', values: "86400x1440"}
      - {series: 'kvorum_certificate_lifetime_seconds{job="kvorum", instance="n1", certificate="node"}', values: "86400x1440"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS[17h])', eval_time: 17h, exp_samples: []}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumCertificateExpires", alertstate="firing", severity="warning", job="kvorum", instance="n1", certificate="node"}', value: 1}
      - expr: ALERTS{severity="critical"}
        eval_time: 22h
        exp_samples:
          - {labels: 'ALERTS{alertname="KvorumCertificateExpiresNow", alertstate="firing", severity="critical", job="kvorum", instance="n1", certificate="node"}', value: 1}
