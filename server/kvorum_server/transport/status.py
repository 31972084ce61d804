"""The status codes with which calls end, on gRPC and on frame streams."""

import enum
from collections.abc import Sequence

ERROR_KEY = "kvorum-error"
"""Trailing metadata key for the error code.

If it is present, the request had no effect, unless the code indicates an unknown outcome.
"""

type Metadata = Sequence[tuple[str, str]]


class Status(enum.Enum):
    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class Aborted(Exception):
    """A handler has ended its call and sent a status to the caller."""
