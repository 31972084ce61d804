"""The state machine of a partition: a multi-version key-value map with exactly-once sessions.

The main modules, from the bottom up: ``rows`` (stored format), ``rejection`` (expected errors),
``mvcc`` (writes), ``history`` (reads at past revisions), ``scan`` (range reads in steps),
``compaction`` (removal of old revisions), ``session`` (deduplication), ``txn`` (atomic
multi-operation commands), ``admission`` (validation before logging) and ``machine`` (which combines
them).
"""
