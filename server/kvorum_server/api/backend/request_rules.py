"""The rules for the size, the timeout and the keys of a request, which all APIs share."""

from typing import Final

from kvorum_server.api.backend.sdk import RESERVED, as_key

REQUEST_MARGIN_BYTES: Final = 64 << 10
"""Allows for the fields that ``request_bytes_max`` does not count. The leader's check is exact."""

DEFAULT_SECONDS: Final = 5.0
"""How long the cluster may spend on a call without a deadline."""
RESPONSE_SECONDS_MIN: Final = 0.1
RESPONSE_SECONDS_MAX: Final = 1.0
"""The bounds of the time that :func:`cluster_timeout` leaves for sending the response."""


def cluster_timeout(remaining: float | None) -> float:
    """Return slightly less than the `remaining` seconds of a call, so that its caller receives the
    error in time, even from a busy node.

    >>> [cluster_timeout(remaining) for remaining in (30.0, 2.0, 0.1, None)]
    [29.0, 1.6, 0.05, 5.0]
    """
    if remaining is None:
        return DEFAULT_SECONDS
    reserve = min(max(remaining / 5, RESPONSE_SECONDS_MIN), RESPONSE_SECONDS_MAX)
    seconds = max(remaining - reserve, remaining / 2, 0.01)
    return int(seconds * 100 + 0.5) / 100  # rounded to hundredths


def checked_key(key: bytes) -> bytes:
    """Return `key`, or raise InvalidRequest if it is reserved."""
    return as_key(key) if key.startswith(RESERVED) else key
