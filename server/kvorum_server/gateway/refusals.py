"""Maps client errors to a gRPC status, a message and a machine-readable code.

The code comes from ``command.proto`` if a node rejected the request, and from the name of the
library's error otherwise. ``docs/guide/other-languages.md`` has the table.
"""

from typing import NamedTuple

from grpc import StatusCode

from kvorum import _errors as errors
from kvorum_proto import command_pb2 as wire
from kvorum_server.transport.grpc_calls import ERROR_KEY

OLDEST_REVISION_KEY = "kvorum-oldest-revision"
"""Metadata sent with COMPACTED: the oldest revision that can still be read."""


class LevelTooLow(errors.KvorumError):
    """The cluster has not been raised to the feature level that a request needs."""


class ErrorStatus(NamedTuple):
    """The gRPC status and error code for an error."""

    status: StatusCode
    code: str


OF_CODES = {
    wire.REQUEST_ID_REUSED: ErrorStatus(StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED"),
    wire.REQUEST_IDS_FULL: ErrorStatus(StatusCode.RESOURCE_EXHAUSTED, "REQUEST_IDS_FULL"),
}
"""Rejections that have no error class of their own in the library."""

OF_ERRORS = {
    errors.InvalidRequest: ErrorStatus(StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST"),
    errors.Malformed: ErrorStatus(StatusCode.INVALID_ARGUMENT, "MALFORMED"),
    errors.LimitExceeded: ErrorStatus(StatusCode.INVALID_ARGUMENT, "LIMIT_EXCEEDED"),
    errors.SeveralPartitions: ErrorStatus(StatusCode.INVALID_ARGUMENT, "SEVERAL_PARTITIONS"),
    errors.KeyNotFound: ErrorStatus(StatusCode.NOT_FOUND, "KEY_NOT_FOUND"),
    errors.LeaseNotFound: ErrorStatus(StatusCode.NOT_FOUND, "LEASE_NOT_FOUND"),
    errors.LeaseExists: ErrorStatus(StatusCode.ALREADY_EXISTS, "LEASE_EXISTS"),
    errors.NotAnInteger: ErrorStatus(StatusCode.FAILED_PRECONDITION, "NOT_AN_INTEGER"),
    errors.RangeTooLarge: ErrorStatus(StatusCode.FAILED_PRECONDITION, "RANGE_TOO_LARGE"),
    LevelTooLow: ErrorStatus(StatusCode.FAILED_PRECONDITION, "LEVEL_TOO_LOW"),
    errors.Unauthenticated: ErrorStatus(StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"),
    errors.PermissionDenied: ErrorStatus(StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED"),
    errors.OutOfBounds: ErrorStatus(StatusCode.OUT_OF_RANGE, "OUT_OF_BOUNDS"),
    errors.Compacted: ErrorStatus(StatusCode.OUT_OF_RANGE, "COMPACTED"),
    errors.FutureRevision: ErrorStatus(StatusCode.OUT_OF_RANGE, "FUTURE_REVISION"),
    errors.Locked: ErrorStatus(StatusCode.ABORTED, "LOCKED"),
    errors.Busy: ErrorStatus(StatusCode.RESOURCE_EXHAUSTED, "BUSY"),
    errors.DiskFull: ErrorStatus(StatusCode.RESOURCE_EXHAUSTED, "DISK_FULL"),
    errors.Unavailable: ErrorStatus(StatusCode.UNAVAILABLE, "UNAVAILABLE"),
    errors.TooStale: ErrorStatus(StatusCode.UNAVAILABLE, "TOO_STALE"),
    errors.WrongGroup: ErrorStatus(StatusCode.UNAVAILABLE, "WRONG_GROUP"),
    errors.ClientClosed: ErrorStatus(StatusCode.UNAVAILABLE, "STOPPING"),
    errors.DeadlineExceeded: ErrorStatus(StatusCode.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED"),
    errors.UnknownOutcome: ErrorStatus(StatusCode.DEADLINE_EXCEEDED, "UNKNOWN_OUTCOME"),
    errors.KvorumError: ErrorStatus(StatusCode.UNKNOWN, "UNSPECIFIED"),
}
"""An error that is not listed uses the entry of its nearest base class."""


def refused(error: errors.KvorumError) -> ErrorStatus:
    """Return the gRPC status and error code for `error`."""
    if error._code in OF_CODES:
        return OF_CODES[error._code]
    return next(OF_ERRORS[kind] for kind in type(error).__mro__ if kind in OF_ERRORS)


def line_of(error: errors.KvorumError) -> str:
    """Return the human-readable message for `error`."""
    if isinstance(error, errors.ClientClosed):
        return "the node is stopping; ask another one"
    return str(error)


def metadata_of(error: errors.KvorumError) -> tuple[tuple[str, str], ...]:
    """Return the trailing metadata for `error`."""
    code = (ERROR_KEY, refused(error).code)
    if isinstance(error, errors.Compacted):
        return code, (OLDEST_REVISION_KEY, str(error.oldest_revision))
    return (code,)
