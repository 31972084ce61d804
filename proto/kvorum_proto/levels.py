"""Feature levels, and what each one enables.

Replicas of different releases must compute the same state. A new stored form, message or way to
apply an entry therefore waits until the cluster has reached its level, and the behaviour of a
released level never changes. See ``docs/reference/levels.md``.
"""

from typing import Final

FEATURE_LEVEL: Final = 8
"""The highest level that this release supports."""

# Release 0.1

INITIAL_LEVEL: Final = 1
"""Every release supports this level, so a new leader's no-op entry is marked with it."""

# Release 0.2

EXPECTED_FIRST_LEVEL: Final = 2
"""``member remove`` cancels a pending ``member replace``, and keeps the existing member."""
FORGOTTEN_OUTCOME_LEVEL: Final = 2
"""A transaction whose record was deleted has an unknown outcome, and its locks are released."""
REQUEST_IDS_LEVEL: Final = 3
"""Groups store the ``request_id`` of a write (see ``store.proto``), to detect its retries."""
USERS_LEVEL: Final = 4
"""The catalog stores users and roles, and commands name their user."""

# Release 0.3

BACKUP_TIMES_LEVEL: Final = 5
"""The catalog stores the times of backups, so that every node knows them."""
BOOTSTRAP_LEVEL: Final = 5
"""From this level on, a new cluster gets its level from the bootstrap record, not a log entry."""
COMPLETE_GETS_LEVEL: Final = 5
"""A txn is rejected if a get exceeds the response limits, instead of returning no item."""
DELETE_STEP_LEVEL: Final = 5
"""A range delete that is not atomic stops after 8 MiB of values, unless it is part of a txn."""
DISTINCT_IDS_LEVEL: Final = 5
"""Keys with a TTL in different partitions get different lease ids."""
KEY_ROTATION_LEVEL: Final = 5
"""The key that signs tokens can be rotated."""
LARGE_VALUES_LEVEL: Final = 5
"""Large values are stored apart from their keys (row format 2)."""
LEASE_OWNERS_LEVEL: Final = 5
"""Backups store the owners of leases."""
MONOTONIC_VERSIONS_LEVEL: Final = 5
"""A password's version never repeats, even in a restored cluster."""
ORIGIN_LEVEL: Final = 5
"""A forwarded request includes the address of its client."""
RESERVATION_LEVEL: Final = 5
"""A transaction that keeps conflicting can reserve its keys."""
REVOCATION_LEVEL: Final = 5
"""Certificates can be revoked."""
REWORDED_LEVEL: Final = 5
"""Stored rejections use the current messages instead of those of 0.2."""
SKIP_UNSETTLED_LEVEL: Final = 5
"""Old transaction records are deleted even while a participant is down."""
USER_LIMITS_LEVEL: Final = 5
"""Sessions and leases are limited per user, and end when their user is removed."""

# Release 0.4

FOLLOWER_READS_LEVEL: Final = 6
"""Leaders respond to ``ReadIndexRequest``, so followers serve linearizable reads."""
FORMAT_3_LEVEL: Final = 6
"""Large values are stored once (row format 3)."""
REPLICAS_LEVEL: Final = 6
"""The number of replicas can change."""
RULES_LEVEL: Final = 6
"""Stored rejections name the violated rule."""
SWEEP_LEVEL: Final = 6
"""A large atomic delete is applied in steps, with one revision."""
TIMELINE_LEVEL: Final = 6
"""Revisions have a wall-clock time and an author."""
TOKEN_RENEWAL_LEVEL: Final = 6
"""Tokens can be renewed."""
TXN_QUERY_LEVEL: Final = 6
"""Nodes accept a read-only txn as a query."""

# Release 0.5

ARCHIVE_LEVEL: Final = 7
"""Nodes serve the queries of a continuous backup, and record its progress."""
BOUNDS_MESSAGE_LEVEL: Final = 7
"""A stored OUT_OF_BOUNDS rejection names the key, its value and the bound."""
BREAK_AUDIT_LEVEL: Final = 7
"""A lease revocation that breaks a lock names the holder's key, for the audit log."""
CLAIM_CHAIN_LEVEL: Final = 7
"""A queue's consumer can try to claim several jobs in one txn, which stops at the first free job.
Nodes accept such a txn even if the storage quota is exceeded.
"""
EXPIRING_KEYS_LEVEL: Final = 7
"""Keys with a TTL are indexed on disk, are exempt from ``leases_max``, and can outlive a user."""
FENCED_COMMANDS_LEVEL: Final = 7
"""A command can depend on the locks of a transaction in other groups (``Submission.within``)."""
FITNESS_LEVEL: Final = 7
"""Nodes exchange ``FitnessReport`` messages, so that a leader with a slow disk, for example,
transfers its leadership.
"""
FORMAT_4_LEVEL: Final = 7
"""Rows are marked as format 4. Release 0.4 then rejects the state, because it would apply entries
to that state differently.
"""
RAISED_LIMITS_LEVEL: Final = 7
"""The limits of the cluster can be raised."""
RELAY_LEVEL: Final = 7
"""Nodes relay the calls of clients to other members."""
REMOVED_NAMES_LEVEL: Final = 7
"""The names of removed users are kept."""
SWEEP_BUDGET_LEVEL: Final = 7
"""A large atomic delete no longer counts against the ``range_keys_max`` of its txn's other
operations. The delete is limited in bytes.
"""
UNDO_HISTORY_LEVEL: Final = 7
"""The history records its own size, and etcd's ``Compact`` only hides revisions."""
WRITE_OPTIONS_LEVEL: Final = 7
"""The writes of a transaction can have a TTL or a lease, or be sequential."""

# Release 0.6

ABORT_BACKLOG_LEVEL: Final = 8
"""Aborts that wait for an unavailable participant use at most half of ``transactions_max``."""
ARCHIVE_REPORTS_LEVEL: Final = 8
"""The catalog stores a report for each archive, with its damage and its last gap."""
EXPECTED_VOTERS_LEVEL: Final = 8
"""The limit on voters for a promotion includes the nodes that were added but have not joined. A
promotion also applies to the member's pending replacement. When a member leaves, its pending
replacements become learners if they would exceed the limit.
"""
EXPIRY_HISTORY_LEVEL: Final = 8
"""The history records the lease of each write, and the expiry of each TTL that a change removes."""
FORMAT_5_LEVEL: Final = 8
"""Rows are marked as format 5, which release 0.5 rejects, as with `FORMAT_4_LEVEL`."""
LEASE_ID_RUNS_LEVEL: Final = 8
"""The search for an unused lease id skips consecutive used ids in growing steps."""
MANY_PARTITIONS_LEVEL: Final = 8
"""Generated lease ids differ between partitions even if there are more than 1,024."""
OVERDUE_KEYS_LEVEL: Final = 8
"""A request that names a key whose TTL has passed expires that key first."""
RANGE_DELETE_IDS_LEVEL: Final = 8
"""The history records which revisions belong to one range delete that ran in several steps."""
RESERVATION_AGE_LEVEL: Final = 8
"""A reservation's wait in one group counts in the queue of the next (``Reserve.waited_ms``)."""
RETRYING_QUEUES_LEVEL: Final = 8
"""Jobs can be delayed or failed. A prepared transaction that appends to a queue no longer blocks
other appends to that queue (``TransactionPart.shares_appends``).
"""
SHORT_STEPS_LEVEL: Final = 8
"""Even with raised limits, a node deletes at most ``STEP_KEYS_MAX`` keys and collects at most
``STEP_ITEMS_MAX`` items without pausing (see ``kvorum_server.cluster_limits``).
"""


def level_rejection(action: str, needed: int, level: int | None = None) -> str:
    """Return the message that `action` requires the level `needed`, in a cluster at `level`.

    A replicated error must not use this message, whose wording may change.

    >>> level_rejection("raising limits", 7)
    "raising limits requires feature level 7; upgrade all nodes, then run 'kvorum cluster level 7'"
    """
    current = "" if level is None else f", but this cluster has {level}"
    return (
        f"{action} requires feature level {needed}{current}; upgrade all nodes, then run "
        f"'kvorum cluster level {needed}'"
    )
