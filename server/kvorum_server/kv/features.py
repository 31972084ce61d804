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


NO_FEATURES: Final = Features(level=0, row_format=1)
