"""The features with which a partition applies an entry. See ``kvorum_proto.levels``.

Most features depend on the level of the entry. That level can decrease, because a new leader may
not know the raised level yet. A feature that must stay enabled, or that a query or a resumed sweep
needs without an entry, depends on the row format instead, which is stored and never decreases.
"""

from typing import Final

from kvorum_proto import levels
from kvorum_server.storage.rows import rows_format


class Features:
    """An immutable value, which ``KvMachine`` replaces when the level or the row format changes.

    >>> features = Features(level=6, row_format=rows_format(8))
    >>> features.enforces_ttls, features.indexes_ttls
    (False, True)
    """

    def __init__(self, level: int, row_format: int) -> None:
        assert row_format >= rows_format(level), "the row format must include the entry's level"
        self.level: Final = level
        """The level of the last entry with commands, or 0 if none was applied since the start."""
        self.row_format: Final = row_format
        """The format for the highest level of any applied entry."""

        # `kvorum_proto.levels` describes these features.
        self.can_raise_limits: Final = level >= levels.RAISED_LIMITS_LEVEL
        self.has_distinct_lease_ids: Final = level >= levels.DISTINCT_IDS_LEVEL
        self.has_forgotten_outcomes: Final = level >= levels.FORGOTTEN_OUTCOME_LEVEL
        self.has_many_partitions: Final = level >= levels.MANY_PARTITIONS_LEVEL
        self.has_reservations: Final = level >= levels.RESERVATION_LEVEL
        self.has_reworded_rejections: Final = level >= levels.REWORDED_LEVEL
        self.has_sweeps: Final = level >= levels.SWEEP_LEVEL
        self.has_user_limits: Final = level >= levels.USER_LIMITS_LEVEL
        self.has_users: Final = level >= levels.USERS_LEVEL
        self.has_value_rows: Final = level >= levels.FORMAT_3_LEVEL
        self.limits_abort_backlog: Final = level >= levels.ABORT_BACKLOG_LEVEL
        self.limits_delete_bytes: Final = level >= levels.DELETE_STEP_LEVEL
        self.names_bounds: Final = level >= levels.BOUNDS_MESSAGE_LEVEL
        self.names_rules: Final = level >= levels.RULES_LEVEL
        self.records_times: Final = level >= levels.TIMELINE_LEVEL
        self.rejects_partial_gets: Final = level >= levels.COMPLETE_GETS_LEVEL
        self.separates_large_values: Final = level >= levels.LARGE_VALUES_LEVEL
        self.skips_unsettled: Final = level >= levels.SKIP_UNSETTLED_LEVEL
        self.stores_request_ids: Final = level >= levels.REQUEST_IDS_LEVEL

        self.enforces_ttls: Final = level >= levels.OVERDUE_KEYS_LEVEL
        """A key expires once its TTL has passed, even before the leader proposes the expiry."""
        self.records_range_deletes: Final = level >= levels.RANGE_DELETE_IDS_LEVEL
        """Authors include ``DeleteRange.id``, which links the steps of one range delete."""
        self.skips_id_runs: Final = level >= levels.LEASE_ID_RUNS_LEVEL
        """The search for an unused lease id proceeds in growing steps."""
        self.sweep_has_own_budget: Final = level >= levels.SWEEP_BUDGET_LEVEL
        """The first step of a sweep has its own limits on keys and bytes, so that it does not use
        up the keys that the txn's other operations may read or delete.
        """

        self.delays_overdue_reads: Final = row_format >= rows_format(levels.OVERDUE_KEYS_LEVEL)
        """A read of a key whose TTL has passed waits for its expiry."""
        self.has_short_steps: Final = row_format >= rows_format(levels.SHORT_STEPS_LEVEL)
        """``STEP_KEYS_MAX`` and ``STEP_ITEMS_MAX`` also apply with raised limits."""
        self.hides_revisions: Final = row_format >= rows_format(levels.UNDO_HISTORY_LEVEL)
        """A compaction can hide revisions. Otherwise, every mode deletes them."""
        self.indexes_ttls: Final = row_format >= rows_format(levels.EXPIRING_KEYS_LEVEL)
        """New private leases go to the ``TtlIndex``, and none counts towards ``leases_max``."""
        self.records_expiry: Final = row_format >= rows_format(levels.EXPIRY_HISTORY_LEVEL)
        """Events record their leases, and ``ttl_renewed_at`` is maintained."""
        self.records_sizes: Final = row_format >= rows_format(levels.UNDO_HISTORY_LEVEL)
        """Event trailers record the size of the history."""


def features_at(level: int) -> Features:
    """Return the features of a partition that has applied only entries of `level`."""
    return Features(level, rows_format(level))


NO_FEATURES: Final = Features(level=0, row_format=1)
ALL_FEATURES: Final = features_at(levels.FEATURE_LEVEL)
