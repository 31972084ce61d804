# Alerts for kvorum, and the recording rules that the alerts and the Grafana dashboard use. Scrape
# each cluster as a separate job whose name starts with kvorum. The `manual` annotation names the
# relevant section of the documentation. The first sentence of a description states the condition;
# `make fix` copies it to docs/operate/monitoring.md.
#
# An alert about partitions fires once per cluster, because one failure usually affects many of them.
# Each alert needs a test in kvorum.rules.test.yml and series in kvorum.rules.healthy.test.yml.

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
      # A group that no node reports any more counts as leaderless (0) for an hour, and after that for
      # as long as any node is down. To remember the group, the rule reads its own last result.
      - record: job_group:kvorum_group_has_leader:max
        expr: >-
          max by (job, group)
          (kvorum_group_has_leader or 0 * last_over_time(kvorum_group_has_leader[1h]))
          or (0 * last_over_time(job_group:kvorum_group_has_leader:max[1h]) and on (job) up == 0)
      # The groups are the partitions and the catalog. If all nodes are down, none reports their number.
      - record: job:kvorum_groups_without_leader:count
        expr: >-
          (max by (job) (kvorum_partitions) + 1
          or count by (job) (job_group:kvorum_group_has_leader:max))
          - sum by (job) (job_group:kvorum_group_has_leader:max)
      - record: job_group:kvorum_group_spare_voters:min
        expr: min by (job, group) (kvorum_group_spare_voters)
      # Omits the instance label, so that the series continues after a leader change.
      - record: job_group_peer:kvorum_replication_lag_entries:max
        expr: >-
          max by (job, group, peer)
          (kvorum_replication_lag_entries and on (job, instance, peer) kvorum_peer_connected == 1)
      # The log and the state may be on separate disks, each with its own trend.
      # Free space falls between compactions and then recovers. These two rules compare its peaks in
      # consecutive periods, which removes that sawtooth.
      - record: job_instance:kvorum_disk_free_bytes:loss2h
        expr: >-
          max_over_time(kvorum_directory_free_bytes[2h] offset 2h)
          - max_over_time(kvorum_directory_free_bytes[2h])
      - record: job_instance:kvorum_disk_free_bytes:loss20m
        expr: >-
          max_over_time(kvorum_directory_free_bytes[20m] offset 20m)
          - max_over_time(kvorum_directory_free_bytes[20m])
      # Keeps its last result while a node is down, because the others may not have the catalog's
      # latest record.
      - record: job_group:kvorum_group_backup_timestamp_seconds:max
        expr: >-
          max by (job, group) (kvorum_group_backup_timestamp_seconds
          or (last_over_time(job_group:kvorum_group_backup_timestamp_seconds:max[1h])
          and on (job) up == 0))
      - record: job:kvorum_group_backup_timestamp_seconds:min
        expr: min by (job) (job_group:kvorum_group_backup_timestamp_seconds:max)

  - name: kvorum.availability
    rules:
      - alert: KvorumNodeDown
        expr: up{job=~"kvorum.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: >-
            The node does not respond. The process has exited, or its machine or network is down.
            The cluster stays available while the other nodes form a quorum. Restart the node, or
            replace it if its machine is lost.
          manual: docs/operate/cluster.md#replace-a-failed-node
      - alert: KvorumNodeNotReady
        expr: kvorum_check{check!~"disk|sync"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready: check '{{ $labels.check }}' fails"
          description: >-
            A health check other than 'disk' and 'sync' fails. The node is running but cannot serve
            requests, so clients use the other nodes. See /readyz on {{ $labels.instance }} for the
            reason.
          manual: docs/operate/monitoring.md#health-checks
      - alert: KvorumNoLeader
        # The second condition covers a Prometheus that has not seen the cluster running.
        expr: >-
          job:kvorum_groups_without_leader:count > 0
          or max by (job) (up{job=~"kvorum.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ if $value }}Groups without a leader in {{ $labels.job }}: {{ $value }}{{ else }}No
            node of {{ $labels.job }} responds{{ end }}
          description: >-
            A group (a partition or the catalog) has no leader, or no node responds. A group accepts
            no writes if most of its nodes are down or disconnected. 'kvorum status' shows which
            ones. Restart or reconnect them. Only if they are permanently lost, recover from a
            survivor or restore a backup.
          manual: docs/operate/troubleshooting.md#no-leader
      - alert: KvorumNoSpareNode
        expr: count by (job) (max_over_time(job_group:kvorum_group_spare_voters:min[5m]) < 1)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "One more failure stops writes to {{ $value }} of the groups of {{ $labels.job }}"
          description: >-
            For five minutes, one more failure would have stopped the writes to a group. Restart or
            replace the missing node. This alert always fires in a cluster of one or two nodes.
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
            Only some nodes are connected to a peer. A network fault or a firewall is blocking the
            other connections. Leaders may change, and another failure may break the quorum.
          manual: docs/operate/troubleshooting.md#a-node-is-unreachable
      - alert: KvorumLeaderKeepsChanging
        # A restart causes two elections: the node transfers its leadership and later regains it. At
        # most two restarts per node are subtracted, so that a crash loop still raises the alert.
        expr: >-
          max by (job) (changes(kvorum_group_term[1h]))
          - (2 * sum by (job) (clamp_max(changes(process_start_time_seconds{job=~"kvorum.*"}[1h]), 2))
          or 0 * count by (job) (kvorum_group_term))
          > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A partition of {{ $labels.job }} had {{ $value }} unplanned elections in an hour"
          description: >-
            A group had more than four elections in an hour that restarts do not explain. Writes
            pause during each election. Common causes are slow disks, stalled nodes and packet loss.
            Check the sync duration, event loop lag and round-trip time.
          manual: docs/operate/troubleshooting.md#frequent-leader-changes

      - alert: KvorumCertificateExpires
        # A short-lived certificate raises an alert only if its automatic renewal is overdue. An
        # expired certificate fails the scrape, so a firing alert continues while the node is down.
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 30 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 4 * (kvorum_certificate_expiry_timestamp_seconds - time())
          or 0 * max without (alertname, alertstate, severity)
            (ALERTS{alertname="KvorumCertificateExpires", alertstate="firing"})
            and on (job, instance) up == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            A certificate of {{ $labels.instance }} ({{ $labels.certificate }})
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}may have
            expired{{ end }}
          description: >-
            A certificate expires within 30 days or, if it is valid for less than eight days, within
            a quarter of its lifetime. After the certificate expires, clients and peers cannot
            connect to the node. Install a new certificate; no restart is needed. All nodes and
            clients must trust a new CA before you use it.
          manual: docs/operate/security.md#certificate-renewal
      - alert: KvorumCertificateExpiresNow
        expr: |
          kvorum_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          unless (kvorum_certificate_lifetime_seconds < 8 * 86400)
            < 10 * (kvorum_certificate_expiry_timestamp_seconds - time())
          or 0 * max without (alertname, alertstate, severity)
            (ALERTS{alertname="KvorumCertificateExpiresNow", alertstate="firing"})
            and on (job, instance) up == 0
        labels: {severity: critical}
        annotations:
          summary: >-
            A certificate of {{ $labels.instance }} ({{ $labels.certificate }})
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}may have
            expired{{ end }}
          description: >-
            A certificate expires within three days or, if it is valid for less than eight days,
            within a tenth of its lifetime. Renew the certificate now. After it expires, clients and
            peers cannot connect to the node, and writes stop unless the other nodes form a quorum.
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
            rejected. Free some space, or delete keys and run 'kvorum compact --keep 1 --reclaim'.
            Deleting discards the history, so if you need 'kvorum revert', free other space.
          manual: docs/operate/troubleshooting.md#the-disk-is-full
      - alert: KvorumDiskHung
        expr: kvorum_check{check="sync"} == 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
          description: >-
            A sync of the log has taken five seconds or more. The node cannot vote or store writes.
            Repair the disk or replace the node before you stop another one.
          manual: docs/operate/troubleshooting.md#a-disk-is-slow-or-hangs
      - alert: KvorumDiskFilling
        # Extrapolates only a sustained loss of free space. A loss over several hours is projected one
        # day ahead, and a loss over one hour is projected two hours ahead. A single import or backup
        # does not count as a trend.
        expr: >-
          min without (directory) (
          kvorum_directory_free_bytes < 2 ^ 30
          or min_over_time(kvorum_directory_free_bytes[2h])
          - 12 * (min_over_time(job_instance:kvorum_disk_free_bytes:loss2h[4h]) > 0) < 2 ^ 28
          or min_over_time(kvorum_directory_free_bytes[20m])
          - 6 * (min_over_time(job_instance:kvorum_disk_free_bytes:loss20m[40m]) > 0) < 2 ^ 28)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.instance }} is nearly full, or will be within a day"
          description: >-
            Less than 1 GiB is free, or a sustained loss of free space would fill the disk within a
            day. Writes are rejected once the disk of the log or of the state is full; see
            kvorum_directory_free_bytes. Compact a long history, or enlarge the disk.
          manual: docs/operate/sizing.md#disk
      - alert: KvorumQuotaExceeded
        expr: kvorum_storage_quota_exceeded == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has exceeded its storage quota"
          description: >-
            The node has exceeded its storage quota. The partitions that this node leads reject
            writes that add data. Raise storage_quota_bytes, or delete keys and run 'kvorum compact
            --keep 1 --reclaim'. Compaction discards the history, so if you need 'kvorum revert',
            raise the quota.
          manual: docs/operate/sizing.md#storage-quota
      - alert: KvorumQuotaFilling
        expr: kvorum_storage_used_bytes / (kvorum_storage_quota_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its storage quota"
          description: >-
            The node uses more than 80% of its storage quota. Writes that add data are rejected at
            100%. Delete keys, shorten the history, or raise storage_quota_bytes.
          manual: docs/operate/sizing.md#storage-quota
      - alert: KvorumLimitNearlyReached
        # Without the instance, so that a leader change does not restart the alert.
        expr: max by (job, limit) (kvorum_limit_used / kvorum_limit_capacity) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the limit {{ $labels.limit }} is in use"
          description: >-
            A partition or node uses at least 80% of a limit. Requests that need more are rejected
            at 100%. 'kvorum doctor' names the partition or node, and how to raise the limit.
          manual: docs/operate/configuration.md#cluster-limits
      - alert: KvorumSlowSyncs
        expr: job_instance:kvorum_log_sync_duration_seconds:p99_5m > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: >-
            The 99th percentile of log syncs is above 100 ms. The disk is slow or shared. Every
            write waits for a sync, and syncs near the election timeout cause leader changes.
          manual: docs/operate/monitoring.md#latency

  - name: kvorum.backups
    rules:
      - alert: KvorumArchiveLags
        # Uses the smallest lag, because an isolated node misses the reports.
        expr: >-
          min by (job, archive) (kvorum_archive_lag_seconds)
          > 3 * max by (job, archive) (kvorum_archive_interval_seconds) + 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of {{ $labels.job }}{{ with $labels.archive }} to {{ . }}{{ end }} is {{ $value | humanizeDuration }} behind"
          description: >-
            The archive lags by more than three times its interval plus a minute. A restore would
            lose the writes of that period. Check that 'kvorum backup follow' is running, and read
            its log. If you no longer use it, run 'kvorum backup unfollow{{ with $labels.archive }}
            {{ . }}{{ end }}'.
          manual: docs/operate/backup.md#backup-alerts
      - alert: KvorumArchiveDamaged
        expr: max by (job, archive) (kvorum_archive_damaged) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive {{ $labels.archive }} of {{ $labels.job }} is damaged"
          description: >-
            The archive has a missing or corrupt object. Some times cannot be restored. 'kvorum
            doctor' names the object, and 'kvorum backup inspect' lists the times that remain. Check
            the storage.
          manual: docs/operate/backup.md#backup-alerts
      - alert: KvorumArchiveGap
        # Ends after a day, because a gap cannot be filled.
        expr: time() - (max by (job, archive) (kvorum_archive_gap_timestamp_seconds) != 0) < 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive {{ $labels.archive }} of {{ $labels.job }} has a new gap"
          description: >-
            The archive has a gap that ended less than a day ago. The times in the gap cannot be
            restored. 'kvorum doctor' shows them, and the log of 'kvorum backup follow' names the
            cause.
          manual: docs/operate/backup.md#backup-alerts
      - alert: KvorumBackupTooOld
        # For nightly backups: one was missed, and its retries have failed too.
        expr: time() - (job:kvorum_group_backup_timestamp_seconds:min != 0) > 36 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last complete backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old"
          description: >-
            The last backup of a partition is more than 36 hours old. A restore would lose all
            writes since then. Check the backup job, for example with 'journalctl -u kvorum-backup',
            and run 'kvorum backup save FILE'.
          manual: docs/operate/backup.md#backup-alerts
      - alert: KvorumNoBackup
        # The delay gives a new or restored cluster time for its first nightly backup.
        expr: job:kvorum_group_backup_timestamp_seconds:min == 0
        for: 36h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has never had a complete backup"
          description: >-
            The cluster has never had a complete backup. Replication does not protect against
            deleted keys or the loss of all nodes. Run 'kvorum backup follow ARCHIVE', or silence
            this alert if the data is disposable.
          manual: docs/operate/deploy.md#continuous-backup

  - name: kvorum.replication
    rules:
      - alert: KvorumReplicaFallsBehind
        expr: >-
          max by (job, peer)
          (min_over_time(job_group_peer:kvorum_replication_lag_entries:max[5m])) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} of {{ $labels.job }} lags by at least {{ $value }} entries"
          description: >-
            A connected replica has lagged by more than 1,000 entries for five minutes. The
            replica's disk, CPU or network cannot keep up with the writes. It does not contribute to
            the quorum, and its stale reads return old data.
          manual: docs/operate/troubleshooting.md#a-replica-falls-behind
      - alert: KvorumReplicasDiffer
        # A new leader reports 0 until its first comparison, which is due within ten minutes.
        expr: count by (job) (max by (job, group) (max_over_time(kvorum_group_states_differ[15m])) == 1)
        labels: {severity: critical}
        annotations:
          summary: "Replicas hold different data in {{ $value }} of the groups of {{ $labels.job }}"
          description: >-
            A comparison in the last 15 minutes found replicas with different data. The cause is
            disk corruption or a bug. A replica that differs from a quorum is rebuilt automatically.
            If no quorum agrees, you must intervene. 'kvorum verify' shows which replicas differ.
          manual: docs/operate/repair.md#comparing-replicas
      - alert: KvorumSnapshotsAgainAndAgain
        expr: >-
          increase(kvorum_snapshots_installed_total[6h])
          > on (job, instance) 3 * count by (job, instance) (kvorum_group_term)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} installs snapshots repeatedly"
          description: >-
            The node installed more than three snapshots per group in six hours. The node is often
            offline, is too slow to follow the log, or loses files. Each snapshot also puts load on
            the leader's disk and network.
          manual: docs/operate/troubleshooting.md#a-replica-falls-behind
      - alert: KvorumTransactionsInDoubt
        # Twice the default of transaction_ms_max, after which a transaction is aborted.
        expr: max by (job) (kvorum_group_oldest_transaction_age_seconds) > 120
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A transaction in {{ $labels.job }} has been in doubt for {{ $value | humanizeDuration }}"
          description: >-
            A transaction has been in doubt for more than two minutes. Its locks block other
            requests for the same keys. The partition that decides it has no leader or is
            unreachable. 'kvorum transactions list' shows such transactions.
          manual: docs/operate/monitoring.md#state-and-disk

  - name: kvorum.load
    rules:
      - alert: KvorumExpiryLags
        expr: max by (job) (kvorum_group_expiry_lag_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Keys in {{ $labels.job }} expire {{ $value | humanizeDuration }} late"
          description: >-
            Expired keys are deleted more than 30 seconds late. Scans and watches still show these
            keys, and writers of new keys with a TTL are slowed down. Spread the deadlines, or write
            fewer such keys.
          manual: docs/operate/troubleshooting.md#expiry-lags
      - alert: KvorumStandsStill
        expr: quantile_over_time(0.5, kvorum_loop_lag_seconds[5m]) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stalls for {{ $value | humanizeDuration }} at a time"
          description: >-
            Most scrapes show an event loop delay above 250 ms. The node lacks CPU, is swapping, or
            runs on a paused machine. It handles no requests during a stall, and its peers may treat
            it as failed.
          manual: docs/operate/monitoring.md#latency
      - alert: KvorumBusy
        expr: sum by (job, instance) (rate(kvorum_refusals_total{code="busy"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanize }} requests per second"
          description: >-
            The node rejects more than one request per second as 'busy'. It is overloaded, so
            clients wait and retry. Spread the load over more partitions, or give the nodes faster
            CPUs and disks.
          manual: docs/operate/troubleshooting.md#requests-are-rejected
      - alert: KvorumConnectionsRejected
        # A single burst, such as a port scan, leaves the window before the alert fires.
        expr: rate(kvorum_connections_rejected_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects connections at the limit '{{ $labels.limit }}'"
          description: >-
            The node keeps rejecting or closing connections at a limit. The node logs 'connections
            rejected' with the remedy for this limit.
          manual: docs/operate/security.md#connection-limits

  # Only the leader of its partition reports a queue, so `last_over_time` bridges a change of leader.
  # The thresholds suit jobs that take seconds. Use the label `queue` to give a queue its own rule.
  - name: kvorum.queues
    rules:
      # Blocked jobs count only while no group is halted, because workers cannot help such a group.
      - alert: KvorumQueueBacklog
        expr: >-
          sum by (job, queue) (max by (job, queue, state) (
            last_over_time(kvorum_queue_jobs{state="waiting"}[2m])
            or (
              last_over_time(kvorum_queue_jobs{state="blocked"}[2m])
              unless on (job, queue) last_over_time(kvorum_queue_halted_groups[2m]) > 0
            )
          )) > 1000
          unless on (job, queue) last_over_time(kvorum_queue_paused[2m]) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} jobs are waiting in the queue {{ $labels.queue }}"
          description: >-
            More than 1,000 jobs are waiting in the queue. Jobs arrive faster than the workers
            complete them. Check that the workers are running, or start more of them. The jobs of
            one group need faster workers, because they run one at a time.
          manual: docs/operate/monitoring.md#queues
      - alert: KvorumQueueJobTooOld
        expr: >-
          max by (job, queue) (last_over_time(kvorum_queue_oldest_job_age_seconds[2m])) > 900
          unless on (job, queue) last_over_time(kvorum_queue_paused[2m]) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in the queue {{ $labels.queue }} is {{ $value | humanizeDuration }} old"
          description: >-
            The oldest job of the queue is more than 15 minutes old. The queue has no workers or too
            few, or a job hangs. 'kvorum queue list NAME --state running' shows the worker and the
            age of each running job.
          manual: docs/operate/monitoring.md#queues
      - alert: KvorumQueueJobsFailed
        expr: max by (job, queue) (last_over_time(kvorum_queue_jobs{state="failed"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Failed jobs in the queue {{ $labels.queue }}: {{ $value | humanize }}"
          description: >-
            The queue has failed jobs. These jobs are not delivered again. 'kvorum queue list NAME
            --state failed' shows their errors. Fix the cause, and then retry or remove the jobs.
          manual: docs/operate/monitoring.md#queues
      - alert: KvorumQueueGroupsHalted
        expr: max by (job, queue) (last_over_time(kvorum_queue_halted_groups[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Halted groups in the queue {{ $labels.queue }}: {{ $value | humanize }}"
          description: >-
            A failed job blocks the later jobs of its group. 'kvorum queue list NAME --state failed'
            shows the group and the error. Fix the cause, and then retry or remove the job.
          manual: docs/operate/monitoring.md#queues
      - alert: KvorumQueuePaused
        expr: max by (job, queue) (last_over_time(kvorum_queue_paused[2m])) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} is paused"
          description: >-
            The queue is paused, which silences the alerts for its backlog and its oldest job.
            'kvorum queue resume NAME' delivers its jobs again.
          manual: docs/operate/monitoring.md#queues
      # A Prometheus user may be meant to read only some queues, but not none.
      - alert: KvorumQueuesOmitted
        expr: >-
          sum by (job, reason) (kvorum_queues_omitted{reason!="permission"}) > 0
          or (sum by (job, reason) (kvorum_queues_omitted) > 0 unless on (job) kvorum_queue_jobs)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Queues without metrics: {{ $value | humanize }} ({{ $labels.reason }})"
          description: >-
            Scrapes lack some queues because of the limit or of errors, or all queues because of
            permissions. The alerts for queues cannot fire for these queues. For 'permission', name
            the user of Prometheus in the server option queue_metrics_users. For 'limit', instead
            let it read only the important queues. For 'error', check the load of the node.
          manual: docs/operate/monitoring.md#queues
