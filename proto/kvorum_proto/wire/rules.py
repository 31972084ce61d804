"""Identifies the limit or rule that a rejected request broke.

Callers compare rules instead of messages. Where an error has no field for its rule, this module
finds the rule from the message, so the phrases below are part of the protocol: never reword one.
"""

from kvorum_proto.command_pb2 import DISK_FULL, INVALID_REQUEST, LIMIT_EXCEEDED, Error

EXPIRY_LAG = "expiry_lag"
"""The rule of a BUSY error when keys with a TTL are written faster than they can be expired."""
DUPLICATE_KEY = "duplicate_key"
STORAGE_QUOTA = "storage_quota_bytes"
PASSWORD_MUST_MATCH = "password_must_match"
PASSWORD_NEEDS_TLS = "password_needs_tls"

WRONG_PASSWORD = "no user of this name has this password"
"""The message of a failed login. Every node would return it, so clients do not retry."""
TOKEN_EXPIRED = "the token has expired: log in again"
"""The message by which clients recognize this routine end of a stream."""
TOO_FULL_FOR_RANGE = "the disk is too full to delete more than range_keys_max keys atomically"
"""The start of the only RANGE_TOO_LARGE message that a node returns without a log entry."""

_OPTIONS = (
    "value_bytes_max",
    "request_bytes_max",
    "transaction_operations_max",
    "lease_ttl_ms_max",
    "session_bytes_max",
    "scan_page_bytes_max",
)
_RULE_BY_PHRASE = {
    **{option: option for option in _OPTIONS},
    "writes a key twice": DUPLICATE_KEY,
    "stores too many bytes": "session_bytes_max",  # release 0.2.0
}


def rule_of(error: Error) -> str:
    """Return the rule of `error`, or "". Older nodes name it only in the message.

    >>> rule_of(Error(code=LIMIT_EXCEEDED, message="the session stores too many bytes"))
    'session_bytes_max'
    """
    if error.code == DISK_FULL and not error.rule:  # nodes before release 0.6
        return STORAGE_QUOTA if "storage quota exceeded" in error.message else ""
    if error.rule or error.code not in (INVALID_REQUEST, LIMIT_EXCEEDED):
        return error.rule
    return next((rule for phrase, rule in _RULE_BY_PHRASE.items() if phrase in error.message), "")


def login_rule_of(status: str, message: str) -> str:
    """Return the rule that a login broke, or "", from the gRPC `status` and `message` that ended
    its stream.

    The status alone is ambiguous: TLS errors and invalid tokens are also UNAUTHENTICATED, and a
    cluster with auth disabled also responds with FAILED_PRECONDITION. The statuses cannot change,
    because released clients depend on them, and the end of a stream has no field for a rule.
    """
    if status == "UNAUTHENTICATED" and WRONG_PASSWORD in message:
        return PASSWORD_MUST_MATCH
    if status == "FAILED_PRECONDITION" and "TLS" in message:
        return PASSWORD_NEEDS_TLS
    return ""


CLOCK_SKEW_US_MAX = 5_000_000
"""The difference between two clocks, in microseconds, above which one of them counts as wrong."""
