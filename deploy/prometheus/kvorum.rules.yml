# Alerts for kvorum, and the recording rules that the alerts and the Grafana dashboard use. Scrape
# each cluster as a separate job whose name starts with kvorum. The `manual` annotation names the
# relevant section of the documentation.

groups:
  - name: kvorum.records
    rules:
      - record: job_instance_operation:kvorum_requests:rate5m
        expr: sum by (job, instance, operation) (rate(kvorum_requests_total[5m]))
      - record: job_instance_operation:kvorum_request_duration_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, operation, le)
          (rate(kvorum_request_duration_seconds_bucket[5m])))
      - record: job_instance:kvorum_log_sync_duration_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(kvorum_log_sync_duration_seconds_bucket[5m])))
      - record: job_instance:kvorum_commit_duration_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(kvorum_commit_duration_seconds_bucket[5m])))
      - record: job_instance:kvorum_turn_duration_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(kvorum_turn_duration_seconds_bucket[5m])))
      # Also 0 if all nodes that held the partition in the last hour are down.
      - record: job_group:kvorum_group_has_leader:max
        expr: >-
          max by (job, group)
          (kvorum_group_has_leader or 0 * last_over_time(kvorum_group_has_leader[1h]))
      - record: job_group:kvorum_group_spare_voters:min
        expr: min by (job, group) (kvorum_group_spare_voters)

  - name: kvorum.availability
    rules:
      - alert: KvorumNodeDown
        expr: up{job=~"kvorum.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: >-
            The process has exited, or its machine or network is down. The cluster stays available
            while the other nodes form a quorum. Restart the node, or replace it if its machine is
            lost.
          manual: docs/operate/cluster.md#replace-a-failed-node
      - alert: KvorumNodeNotReady
        expr: kvorum_check{check!="disk"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready: check '{{ $labels.check }}' fails"
          description: >-
            The node is running but cannot serve requests, so clients use the other nodes. See
            /readyz on {{ $labels.instance }} for the reason.
          manual: docs/operate/monitoring.md#health-checks
      - alert: KvorumNoLeader
        expr: job_group:kvorum_group_has_leader:max == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Partition {{ $labels.group }} of {{ $labels.job }} has no leader"
          description: >-
            The partition accepts no writes because most of its nodes are down or disconnected.
            Restart or reconnect them. Only if they are permanently lost, recover from a survivor or
            restore a backup.
          manual: docs/operate/troubleshooting.md#no-leader
      - alert: KvorumNoSpareNode
        expr: job_group:kvorum_group_spare_voters:min < 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One more failure stops writes to partition {{ $labels.group }} of {{ $labels.job }}"
          description: >-
            Only as many voters are connected as a quorum requires. Restart or replace the missing
            node. This alert always fires in a cluster of one or two nodes.
          manual: docs/operate/cluster.md#cluster-size
      - alert: KvorumPeersCutOff
        expr: >-
          min by (job, peer) (kvorum_peer_connected) == 0
          and max by (job, peer) (kvorum_peer_connected) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some nodes of {{ $labels.job }} cannot reach {{ $labels.peer }}"
          description: >-
            Other nodes can reach it, so a network fault or a firewall is blocking some connections.
            Leaders may change, and another failure may break the quorum.
          manual: docs/operate/troubleshooting.md#a-node-is-unreachable
      - alert: KvorumLeaderKeepsChanging
        expr: max by (job, group) (changes(kvorum_group_term[1h])) > 4
        labels: {severity: warning}
        annotations:
          summary: "Partition {{ $labels.group }} of {{ $labels.job }} had {{ $value }} elections in an hour"
          description: >-
            Writes pause during each election. Common causes are slow disks, stalled nodes and
            packet loss. Check the sync duration, event loop lag and round-trip time.
          manual: docs/operate/troubleshooting.md#frequent-leader-changes

      - alert: KvorumCertificateExpires
        # A short-lived certificate raises an alert only if its automatic renewal is overdue.
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 4 * (kvorum_certificate_expiry_timestamp_seconds - time())
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) expires in {{ $value | humanizeDuration }}"
          description: >-
            After it expires, clients and peers cannot connect to the node. Install a new
            certificate; no restart is needed. All nodes and clients must trust a new CA before you
            use it.
          manual: docs/operate/security.md#certificate-renewal
      - alert: KvorumCertificateExpiresNow
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 10 * (kvorum_certificate_expiry_timestamp_seconds - time())
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) expires in {{ $value | humanizeDuration }}"
          description: >-
            Renew it now. After it expires, clients and peers cannot connect to the node, and writes
            stop unless the other nodes form a quorum.
          manual: docs/operate/security.md#certificate-renewal

  - name: kvorum.disk
    rules:
      - alert: KvorumDiskFull
        expr: kvorum_check{check="disk"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            Free space is below disk_reserve_bytes. If this affects a quorum of nodes, writes are
            rejected. Free some space, or delete keys and run 'kvorum compact'.
          manual: docs/operate/troubleshooting.md#the-disk-is-full
      - alert: KvorumDiskFilling
        expr: >-
          kvorum_disk_free_bytes < 2 ^ 30
          or predict_linear(kvorum_disk_free_bytes[6h], 86400) < 2 ^ 28
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be within a day"
          description: >-
            Writes are rejected once the disk is full. Check the sizes of the log and the state.
            Compact a long history, or enlarge the disk.
          manual: docs/operate/sizing.md#disk
      - alert: KvorumSlowSyncs
        expr: job_instance:kvorum_log_sync_duration_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: >-
            The disk is slow or shared. Every write waits for a sync, and syncs near the election
            timeout cause leader changes.
          manual: docs/operate/monitoring.md#latency

  - name: kvorum.replication
    rules:
      - alert: KvorumReplicaFallsBehind
        expr: >-
          (min_over_time(kvorum_replication_lag_entries[10m]) > 1000
          and delta(kvorum_replication_lag_entries[10m]) > 0)
          and on (job, instance, peer) kvorum_peer_connected == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lags by at least {{ $value }} entries in partition {{ $labels.group }}"
          description: >-
            The replica's disk, CPU or network cannot keep up with the writes. It does not
            contribute to the quorum, and its stale reads return old data.
          manual: docs/operate/troubleshooting.md#a-replica-falls-behind
      - alert: KvorumReplicasDiffer
        expr: max by (job, group) (kvorum_group_states_differ) == 1
        labels: {severity: critical}
        annotations:
          summary: "Replicas of partition {{ $labels.group }} of {{ $labels.job }} hold different data"
          description: >-
            The cause is disk corruption or a bug. A replica that differs from a quorum is rebuilt
            automatically. If no quorum agrees, you must intervene. 'kvorum verify' shows which
            replicas differ.
          manual: docs/operate/backup-and-repair.md#comparing-replicas
      - alert: KvorumSnapshotsAgainAndAgain
        expr: >-
          increase(kvorum_snapshots_installed_total[6h])
          > on (job, instance) 3 * count by (job, instance) (kvorum_group_term)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} installs snapshots repeatedly"
          description: >-
            The node is often offline, is too slow to follow the log, or loses files. Each snapshot
            also puts load on the leader's disk and network.
          manual: docs/operate/troubleshooting.md#a-replica-falls-behind
      - alert: KvorumTransactionsInDoubt
        expr: min_over_time(kvorum_group_transactions[10m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} transactions in partition {{ $labels.group }} remain in doubt on {{ $labels.instance }}"
          description: >-
            Their locks block other requests for the same keys. The partition that decides them has
            no leader. 'kvorum transactions' lists them.
          manual: docs/operate/monitoring.md#state-and-disk

  - name: kvorum.load
    rules:
      - alert: KvorumStandsStill
        expr: kvorum_loop_lag_seconds > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stalls for {{ $value | humanizeDuration }} at a time"
          description: >-
            The node lacks CPU, is swapping, or runs on a paused machine. It handles no requests
            during a stall, and its peers may treat it as failed.
          manual: docs/operate/monitoring.md#latency
      - alert: KvorumBusy
        expr: sum by (job, instance) (rate(kvorum_refusals_total{code="busy"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} requests per second"
          description: >-
            The node is overloaded, so clients wait and retry. Spread the load over more partitions,
            or give the nodes faster CPUs and disks.
          manual: docs/operate/troubleshooting.md#requests-are-rejected
