"""Identifies the limit or rule that a rejected request broke.

Callers compare `Error.rule` instead of messages. The phrases below identify errors that have no
such field, so they are part of the protocol: never reword one.
"""

EXPIRY_LAG = "expiry_lag"
"""The rule of a BUSY error when keys with a TTL are written faster than they can be expired."""
DUPLICATE_KEY = "duplicate_key"
FENCE = "fence"
"""The rule of a PERMISSION_DENIED error for the key of a fence."""
STORAGE_QUOTA = "storage_quota_bytes"

WRONG_PASSWORD = "no user of this name has this password"
"""The message of a failed login. Every node would return it, so clients do not retry."""
TOKEN_EXPIRED = "the token has expired: log in again"
"""The message by which clients recognize this routine end of a stream."""
TOO_FULL_FOR_RANGE = "the disk is too full to delete more than range_keys_max keys atomically"
"""The start of the only RANGE_TOO_LARGE message that a node returns without a log entry."""


def is_wrong_password(status: str, message: str) -> bool:
    """Return whether a login that ended with the gRPC `status` and `message` had a wrong password.

    The status alone is ambiguous: TLS errors and invalid tokens are also UNAUTHENTICATED.
    """
    return status == "UNAUTHENTICATED" and WRONG_PASSWORD in message


CLOCK_SKEW_US_MAX = 5_000_000
"""The difference between two clocks, in microseconds, above which one of them counts as wrong."""

FROZEN_ALARM = "frozen for a final backup: 'kvorum cluster resume' allows writes again"
"""The alarm in the status of a node that has a frozen group."""
