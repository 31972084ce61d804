"""Checks under load that background maintenance is not overdue.

Each maintenance task of a leader has a deadline here: expiring leases, finishing transactions and
deleting their records, compacting the history, and comparing the replicas' states. The checks find
leases and transactions in the leader's storage engine. They do not trust the in-memory structures
with which the leader schedules this work.
"""

from kvorum_server.kv.rows import (
    DECIDED_KEY,
    DECIDED_ROW,
    EVENT_KEY,
    EVENT_ROW,
    HAS_TRAILER,
    LEASE_ROW,
    events_end,
)
from kvorum_server.kv.transactions.decisions import FORGET_STEP_MS
from kvorum_server.kv.versions.compaction import SLACK
from kvorum_server.storage.rows import Table, table_end, table_prefix
from tests.simulator.checks.checkers import require


class UpkeepCheck:
    """Raises Violation when maintenance in any partition is more than `late_ms` overdue."""

    def __init__(self, cluster, late_ms):
        self._cluster = cluster
        self._config = cluster.options.config
        self._late_ms = late_ms
        self._compaction_due = {}
        """Maps a group to (compacted revision, log time) as of when a compaction became due."""
        self._compared = {}
        """Maps a group to (ID of its last state comparison, revision, time of the next write).

        Replicas periodically compare hashes of their states. The time is the log time at which this
        check first noticed a write after that comparison, or None if it has noticed none.
        """

    def check(self):
        for node in self._cluster.members:
            for group in self._cluster.key_groups:
                replica = node.manager.replicas.get(group)
                if replica is not None and replica.is_leader:
                    self._check_leases(node, replica)
                    self._check_transaction_records(node, replica)
                    self._check_compaction(node, replica)
                    self._check_comparison(replica)

    def _require_on_time(self, replica, what, due_at):
        late_ms = replica.log_time - due_at
        require(
            late_ms <= self._late_ms,
            f"group {replica.group}: {what} is {late_ms} ms overdue; the bound is {self._late_ms}",
        )

    def _check_leases(self, node, replica):
        for _, row in (*_rows(node, replica, Table.LEASE), *_rows(node, replica, Table.TTL)):
            _, deadline, _, _ = LEASE_ROW.unpack_from(row)
            self._require_on_time(replica, "the expiry of a lease", deadline)

    def _check_transaction_records(self, node, replica):
        kept_ms = self._config.transaction_outcome_retention_ms + FORGET_STEP_MS
        for key, row in _rows(node, replica, Table.DECIDED):
            not_after, _ = DECIDED_KEY.unpack(key)
            _, decided_at, _ = DECIDED_ROW.unpack_from(row)
            if len(row) > DECIDED_ROW.size:
                self._require_on_time(replica, "finishing a decided transaction", decided_at)
            else:
                due_at = max(not_after + kept_ms, decided_at)
                self._require_on_time(replica, "deleting a transaction record", due_at)

    def _check_compaction(self, node, replica):
        status, kept = replica.machine.status(), self._config.history_revisions_max
        compacted, due_at = self._compaction_due.get(replica.group, (None, 0))
        if compacted == status.compacted_revision:
            self._require_on_time(replica, "compaction", due_at)
        elif status.revision - status.compacted_revision > kept + kept // SLACK and (
            self._exceeds_undo_limits(node, replica, status.compacted_revision)
        ):
            self._compaction_due[replica.group] = (status.compacted_revision, replica.log_time)

    def _exceeds_undo_limits(self, node, replica, compacted):
        """Measure the stored events, independently of the sizes that the replica records."""
        rows = _rows(node, replica, Table.EVENT)
        kept = [row for key, row in rows if EVENT_KEY.unpack(key)[0] > compacted]
        age_ms = replica.log_time - EVENT_ROW.unpack_from(kept[0])[0] % HAS_TRAILER
        return (
            sum(map(events_end, kept)) > self._config.undo_bytes_max
            or age_ms >= self._config.undo_age_ms * 1.1
        )

    def _check_comparison(self, replica):
        round_of = (replica.replica, replica.state_check.agreed_at)
        revision = replica.machine.status().revision
        known, known_revision, changed_at = self._compared.get(replica.group, (None, 0, None))
        if known != round_of:
            self._compared[replica.group] = (round_of, revision, None)
        elif changed_at is not None:
            due_at = changed_at + self._config.state_hash_interval_ms
            self._require_on_time(replica, "the state comparison", due_at)
        elif revision > known_revision:
            self._compared[replica.group] = (round_of, revision, replica.log_time)


def _rows(node, replica, table):
    start = table_prefix(replica.space, table)
    for key, row in node.engine.scan(start, table_end(replica.space, table)):
        yield key[len(start) :], row
