"""Maps the exceptions of kvorum's client library to a gRPC status, a message and an error code.

If a node rejected the request, the error code is the one from ``command.proto``. Otherwise it is
derived from the name of the exception class. ``docs/guide/other-languages.md`` lists the codes.
"""

from typing import NamedTuple

from kvorum import _errors as errors
from kvorum_proto import command_pb2 as wire
from kvorum_server.transport.status import ERROR_KEY, Metadata, Status

OLDEST_REVISION_KEY = "kvorum-oldest-revision"
"""Metadata sent with COMPACTED: the oldest revision that can still be read."""


class LevelTooLow(errors.KvorumError):
    """A request needs a feature that the cluster has not enabled yet: the cluster-wide version
    number (its feature level) is too low.
    """


class ErrorStatus(NamedTuple):
    """The gRPC status and error code for an error."""

    status: Status
    code: str


STATUS_BY_CODE = {
    wire.REQUEST_ID_REUSED: ErrorStatus(Status.INVALID_ARGUMENT, "REQUEST_ID_REUSED"),
    wire.REQUEST_IDS_FULL: ErrorStatus(Status.RESOURCE_EXHAUSTED, "REQUEST_IDS_FULL"),
}
"""Maps an internal error code to the gRPC status and the error name that the client receives.

It lists only the codes that have no exception class of their own.
"""

STATUS_BY_ERROR = {
    errors.InvalidRequest: ErrorStatus(Status.INVALID_ARGUMENT, "INVALID_REQUEST"),
    errors.Malformed: ErrorStatus(Status.INVALID_ARGUMENT, "MALFORMED"),
    errors.LimitExceeded: ErrorStatus(Status.INVALID_ARGUMENT, "LIMIT_EXCEEDED"),
    errors.SeveralPartitions: ErrorStatus(Status.INVALID_ARGUMENT, "SEVERAL_PARTITIONS"),
    errors.KeyNotFound: ErrorStatus(Status.NOT_FOUND, "KEY_NOT_FOUND"),
    errors.LeaseNotFound: ErrorStatus(Status.NOT_FOUND, "LEASE_NOT_FOUND"),
    errors.LeaseExists: ErrorStatus(Status.ALREADY_EXISTS, "LEASE_EXISTS"),
    errors.NotAnInteger: ErrorStatus(Status.FAILED_PRECONDITION, "NOT_AN_INTEGER"),
    errors.RangeTooLarge: ErrorStatus(Status.FAILED_PRECONDITION, "RANGE_TOO_LARGE"),
    LevelTooLow: ErrorStatus(Status.FAILED_PRECONDITION, "LEVEL_TOO_LOW"),
    errors.Unauthenticated: ErrorStatus(Status.UNAUTHENTICATED, "UNAUTHENTICATED"),
    errors.PermissionDenied: ErrorStatus(Status.PERMISSION_DENIED, "PERMISSION_DENIED"),
    errors.OutOfBounds: ErrorStatus(Status.OUT_OF_RANGE, "OUT_OF_BOUNDS"),
    errors.Compacted: ErrorStatus(Status.OUT_OF_RANGE, "COMPACTED"),
    errors.FutureRevision: ErrorStatus(Status.OUT_OF_RANGE, "FUTURE_REVISION"),
    errors.Locked: ErrorStatus(Status.ABORTED, "LOCKED"),
    errors.Busy: ErrorStatus(Status.RESOURCE_EXHAUSTED, "BUSY"),
    errors.DiskFull: ErrorStatus(Status.RESOURCE_EXHAUSTED, "DISK_FULL"),
    errors.Unavailable: ErrorStatus(Status.UNAVAILABLE, "UNAVAILABLE"),
    errors.TooStale: ErrorStatus(Status.UNAVAILABLE, "TOO_STALE"),
    errors.WrongGroup: ErrorStatus(Status.UNAVAILABLE, "WRONG_GROUP"),
    errors.ClientClosed: ErrorStatus(Status.UNAVAILABLE, "STOPPING"),
    errors.DeadlineExceeded: ErrorStatus(Status.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED"),
    errors.UnknownOutcome: ErrorStatus(Status.DEADLINE_EXCEEDED, "UNKNOWN_OUTCOME"),
    errors.KvorumError: ErrorStatus(Status.UNKNOWN, "UNSPECIFIED"),
}
"""Maps an exception class to the gRPC status and the error name that the client receives.

A class that is not listed uses the entry of its nearest base class.
"""


def error_status(error: errors.KvorumError) -> ErrorStatus:
    """Return the gRPC status and error code for `error`."""
    if error._code in STATUS_BY_CODE:
        return STATUS_BY_CODE[error._code]
    return next(STATUS_BY_ERROR[kind] for kind in type(error).__mro__ if kind in STATUS_BY_ERROR)


def grpc_failure_of(error: errors.KvorumError) -> tuple[Status, str, Metadata]:
    """Return the status, message and trailing metadata of a call that fails with `error`."""
    status, code = error_status(error)
    metadata = [(ERROR_KEY, code)]
    if isinstance(error, errors.Compacted):
        metadata.append((OLDEST_REVISION_KEY, str(error.oldest_revision)))
    is_stopping = isinstance(error, errors.ClientClosed)
    return status, "the node is stopping; ask another one" if is_stopping else str(error), metadata
