"""Identifies the limit or rule that a rejected request broke."""

from kvorum_proto.command_pb2 import INVALID_REQUEST, LIMIT_EXCEEDED, Error

EXPIRY_LAG = "expiry_lag"
DUPLICATE_KEY = "duplicate_key"
TOKEN_EXPIRED = "the token has expired: log in again"
"""The message by which clients recognize this routine end of a stream."""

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
    """Return ``error.rule``. Nodes before release 0.4 name the rule only in the message.

    >>> rule_of(Error(code=LIMIT_EXCEEDED, message="the session stores too many bytes"))
    'session_bytes_max'
    """
    if error.rule or error.code not in (INVALID_REQUEST, LIMIT_EXCEEDED):
        return error.rule
    return next((rule for phrase, rule in _RULE_BY_PHRASE.items() if phrase in error.message), "")


CLOCK_SKEW_US_MAX = 5_000_000
"""The difference between two clocks, in microseconds, from which one of them counts as wrong."""
