# Alerts of kvorum, and what they and the Grafana dashboard are computed from. Each cluster is a job
# of its own, whose name begins with kvorum. `manual` names the section that says what to do.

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
      # 0 also when all nodes are down that held the partition in the last hour.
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
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            The process has ended, or the machine or its network is down. The others serve as long
            as they are a quorum. Start the node again; if its machine is lost, replace it.
          manual: docs/operate/cluster.md#replace-a-dead-machine
      - alert: KvorumNodeNotReady
        expr: kvorum_check{check!="disk"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs and cannot serve: check '{{ $labels.check }}' fails"
          description: >-
            Clients use the other nodes meanwhile. http://{{ $labels.instance }}/readyz says why.
          manual: docs/operate/monitoring.md#monitoring-dashboard-probes-metrics-slow-requests
      - alert: KvorumNoLeader
        expr: job_group:kvorum_group_has_leader:max == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Nobody can write to partition {{ $labels.group }} of {{ $labels.job }}"
          description: >-
            It has no leader: most of its nodes are down or cut off from each other. Bring them
            back. Only if they are lost for good, recover from one survivor or restore a backup.
          manual: docs/operate/backup-and-repair.md#a-majority-is-lost-for-ever
      - alert: KvorumNoSpareNode
        expr: job_group:kvorum_group_spare_voters:min < 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One more failure stops writes to partition {{ $labels.group }} of {{ $labels.job }}"
          description: >-
            No more voters are connected than a quorum needs. Bring back the node that is missing,
            or replace it. A cluster of one or two nodes never has a spare one.
          manual: docs/operate/cluster.md#how-many
      - alert: KvorumPeersCutOff
        expr: >-
          min by (job, peer) (kvorum_peer_connected) == 0
          and max by (job, peer) (kvorum_peer_connected) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some nodes of {{ $labels.job }} do not reach {{ $labels.peer }}, others do"
          description: >-
            The network between them is broken, or a firewall is in the way. Leaders may change,
            and a further failure may cost the quorum.
          manual: docs/operate/monitoring.md#agreement
      - alert: KvorumLeaderKeepsChanging
        expr: max by (job, group) (changes(kvorum_group_term[1h])) > 4
        labels: {severity: warning}
        annotations:
          summary: "Partition {{ $labels.group }} of {{ $labels.job }} had {{ $value }} elections in an hour"
          description: >-
            Writes wait during each. Leaders fall when syncs are slow, nodes stand still or the
            network loses packets: compare syncs, loop lag and round trips.
          manual: docs/operate/monitoring.md#agreement

      - alert: KvorumCertificateExpires
        # A short-lived certificate counts only when its automatic renewal is overdue.
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 4 * (kvorum_certificate_expiry_timestamp_seconds - time())
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) expires in {{ $value | humanizeDuration }}"
          description: >-
            After that nobody connects with the node any more. It takes a new certificate without a
            restart; a new CA has to be known to all nodes and clients first.
          manual: docs/operate/security.md#renewal
      - alert: KvorumCertificateExpiresNow
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 10 * (kvorum_certificate_expiry_timestamp_seconds - time())
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) expires in {{ $value | humanizeDuration }}"
          description: >-
            After that nobody connects with the node any more, and without a quorum that is left
            nobody can write.
          manual: docs/operate/security.md#renewal

  - name: kvorum.disk
    rules:
      - alert: KvorumDiskFull
        expr: kvorum_check{check="disk"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            Less is free than disk_reserve_bytes. When a quorum is in this state, writes are
            refused. Delete keys and run 'kvorum compact', or free space.
          manual: docs/operate/backup-and-repair.md#after-a-bad-night
      - alert: KvorumDiskFilling
        expr: >-
          kvorum_disk_free_bytes < 2 ^ 30
          or predict_linear(kvorum_disk_free_bytes[6h], 86400) < 2 ^ 28
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be within a day"
          description: >-
            Writes are refused when it is. Compare log and state: a long history can be compacted,
            otherwise the node needs a larger disk.
          manual: docs/operate/monitoring.md#state-and-disk
      - alert: KvorumSlowSyncs
        expr: job_instance:kvorum_log_sync_duration_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One of a hundred syncs on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: >-
            The disk is slow, or shared with others. Every write waits for a sync; near the
            election timeout leaders fall.
          manual: docs/operate/monitoring.md#where-the-time-goes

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
          summary: "{{ $labels.peer }} falls behind in partition {{ $labels.group }}: {{ $value }} entries and more"
          description: >-
            It is slower than the load: its disk, its processor or the network to it. It does not
            help the quorum, and its stale reads are old.
          manual: docs/operate/monitoring.md#agreement
      - alert: KvorumReplicasDiffer
        expr: max by (job, group) (kvorum_group_states_differ) == 1
        labels: {severity: critical}
        annotations:
          summary: "Replicas of partition {{ $labels.group }} of {{ $labels.job }} hold different data"
          description: >-
            A disk has changed bytes, or there is a bug. A replica that differs from a quorum is
            rebuilt by itself; without a quorum that agrees it is up to you. 'kvorum verify' shows
            who differs.
          manual: docs/operate/backup-and-repair.md#repair
      - alert: KvorumSnapshotsAgainAndAgain
        expr: >-
          increase(kvorum_snapshots_installed_total[6h])
          > on (job, instance) 3 * count by (job, instance) (kvorum_group_term)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} got its state from the others again and again"
          description: >-
            It is away for too long, too slow to follow the log, or its disk loses files. Each
            snapshot loads network and disks of the leader as well.
          manual: docs/operate/monitoring.md#agreement
      - alert: KvorumTransactionsInDoubt
        expr: min_over_time(kvorum_group_transactions[10m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} transactions in partition {{ $labels.group }} stay in doubt on {{ $labels.instance }}"
          description: >-
            They hold locks, and whoever needs these keys waits. The partition that decides them
            has no leader. 'kvorum transactions' lists them.
          manual: docs/operate/monitoring.md#state-and-disk

  - name: kvorum.load
    rules:
      - alert: KvorumStandsStill
        expr: kvorum_loop_lag_seconds > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stands still for {{ $value | humanizeDuration }} at a time"
          description: >-
            It has too little processor, swaps, or its machine is paused. Meanwhile it answers
            nobody, and the others soon take it for dead.
          manual: docs/operate/monitoring.md#where-the-time-goes
      - alert: KvorumBusy
        expr: sum by (job, instance) (rate(kvorum_refusals_total{code="busy"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests a second"
          description: >-
            Clients ask for more than the node can do; they wait and try again. Spread the load
            over more partitions, or give the nodes more processor and faster disks.
          manual: docs/operate/monitoring.md#requests
