"""The error table: how each API reports the exceptions of the client library.

The exception's class selects the status and the error code, except for the codes in STATUS_BY_CODE.
``docs/guide/other-languages.md`` lists the codes.
"""

from http import HTTPStatus
from typing import NamedTuple

from kvorum import (
    Busy,
    ClientClosed,
    ClusterFrozen,
    Compacted,
    DeadlineExceeded,
    DiskFull,
    FutureRevision,
    InvalidRequest,
    KeyNotFound,
    KvorumError,
    LeaseExists,
    LeaseNotFound,
    LimitExceeded,
    Locked,
    Malformed,
    NotAnInteger,
    OutOfBounds,
    PermissionDenied,
    RangeTooLarge,
    SeveralPartitions,
    TooStale,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    WrongGroup,
)
from kvorum_proto import command_pb2 as wire
from kvorum_proto.wire.rules import DUPLICATE_KEY
from kvorum_server.transport.status import ERROR_KEY, Metadata, Status

OLDEST_REVISION_KEY = "kvorum-oldest-revision"
"""Metadata sent with COMPACTED: the oldest revision that can still be read."""


HTTP_STATUSES = {
    Status.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Status.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Status.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Status.ABORTED: HTTPStatus.CONFLICT,
    Status.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Status.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Status.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


class Failure(NamedTuple):
    """The gRPC status and the message with which a call of etcd's API fails."""

    status: Status
    message: str


def etcd_failure(status: Status, text: str) -> Failure:
    """Return one of etcd's errors. Clients recognize it by its exact `text`."""
    return Failure(status, f"etcdserver: {text}")


KEY_NOT_FOUND = etcd_failure(Status.INVALID_ARGUMENT, "key not found")
TOO_MANY_OPERATIONS = etcd_failure(Status.INVALID_ARGUMENT, "too many operations in txn request")
KEY_GIVEN_TWICE = etcd_failure(Status.INVALID_ARGUMENT, "duplicate key given in txn request")
REQUEST_TOO_LARGE = etcd_failure(Status.INVALID_ARGUMENT, "request is too large")
COMPACTED = etcd_failure(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION = etcd_failure(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
LEASE_NOT_FOUND = etcd_failure(Status.NOT_FOUND, "requested lease not found")
LEASE_EXISTS = etcd_failure(Status.FAILED_PRECONDITION, "lease already exists")
LEASE_TTL_TOO_LARGE = etcd_failure(Status.OUT_OF_RANGE, "too large lease TTL")
NO_SPACE = etcd_failure(Status.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
TOO_MANY_REQUESTS = etcd_failure(Status.RESOURCE_EXHAUSTED, "too many requests")
INVALID_TOKEN = etcd_failure(Status.UNAUTHENTICATED, "invalid auth token")
PERMISSION_DENIED = etcd_failure(Status.PERMISSION_DENIED, "permission denied")
NO_LEADER = etcd_failure(Status.UNAVAILABLE, "no leader")
STOPPED = etcd_failure(Status.UNAVAILABLE, "server stopped")
TIMED_OUT = etcd_failure(Status.UNAVAILABLE, "request timed out")


class ErrorStatus(NamedTuple):
    """How the APIs report an error. Without ``etcd``, etcd's API uses kvorum's status and message.
    Without ``http``, the HTTP status follows from the gRPC status.
    """

    status: Status
    code: str
    etcd: Failure | None = None
    http: HTTPStatus | None = None

    @property
    def http_status(self) -> HTTPStatus:
        """The status in the REST API."""
        return self.http or HTTP_STATUSES.get(self.status, HTTPStatus.INTERNAL_SERVER_ERROR)


STATUS_BY_CODE = {
    wire.REQUEST_ID_REUSED: ErrorStatus(Status.INVALID_ARGUMENT, "REQUEST_ID_REUSED"),
    wire.REQUEST_IDS_FULL: ErrorStatus(Status.RESOURCE_EXHAUSTED, "REQUEST_IDS_FULL"),
}
"""The error codes that have no exception class of their own."""

STATUS_BY_ERROR = {
    InvalidRequest: ErrorStatus(Status.INVALID_ARGUMENT, "INVALID_REQUEST"),
    Malformed: ErrorStatus(Status.INVALID_ARGUMENT, "MALFORMED"),
    LimitExceeded: ErrorStatus(Status.INVALID_ARGUMENT, "LIMIT_EXCEEDED"),
    SeveralPartitions: ErrorStatus(Status.INVALID_ARGUMENT, "SEVERAL_PARTITIONS"),
    KeyNotFound: ErrorStatus(Status.NOT_FOUND, "KEY_NOT_FOUND", KEY_NOT_FOUND),
    LeaseNotFound: ErrorStatus(Status.NOT_FOUND, "LEASE_NOT_FOUND", LEASE_NOT_FOUND),
    LeaseExists: ErrorStatus(Status.ALREADY_EXISTS, "LEASE_EXISTS", LEASE_EXISTS),
    NotAnInteger: ErrorStatus(Status.FAILED_PRECONDITION, "NOT_AN_INTEGER"),
    RangeTooLarge: ErrorStatus(Status.FAILED_PRECONDITION, "RANGE_TOO_LARGE"),
    Unauthenticated: ErrorStatus(Status.UNAUTHENTICATED, "UNAUTHENTICATED", INVALID_TOKEN),
    PermissionDenied: ErrorStatus(Status.PERMISSION_DENIED, "PERMISSION_DENIED", PERMISSION_DENIED),
    OutOfBounds: ErrorStatus(Status.OUT_OF_RANGE, "OUT_OF_BOUNDS"),
    Compacted: ErrorStatus(Status.OUT_OF_RANGE, "COMPACTED", COMPACTED, HTTPStatus.GONE),
    FutureRevision: ErrorStatus(Status.OUT_OF_RANGE, "FUTURE_REVISION", FUTURE_REVISION),
    Locked: ErrorStatus(Status.ABORTED, "LOCKED", TIMED_OUT),
    Busy: ErrorStatus(Status.RESOURCE_EXHAUSTED, "BUSY", TOO_MANY_REQUESTS),
    DiskFull: ErrorStatus(
        Status.RESOURCE_EXHAUSTED, "DISK_FULL", NO_SPACE, HTTPStatus.INSUFFICIENT_STORAGE
    ),
    # etcd's clients retry UNAVAILABLE, which would hide the message until their deadline.
    ClusterFrozen: ErrorStatus(
        Status.FAILED_PRECONDITION, "FROZEN", http=HTTPStatus.SERVICE_UNAVAILABLE
    ),
    Unavailable: ErrorStatus(Status.UNAVAILABLE, "UNAVAILABLE", NO_LEADER),
    TooStale: ErrorStatus(Status.UNAVAILABLE, "TOO_STALE", NO_LEADER),
    WrongGroup: ErrorStatus(Status.UNAVAILABLE, "WRONG_GROUP", NO_LEADER),
    ClientClosed: ErrorStatus(Status.UNAVAILABLE, "STOPPING", STOPPED),
    # HTTP status 504 is reserved for writes that may have been applied.
    DeadlineExceeded: ErrorStatus(
        Status.DEADLINE_EXCEEDED, "DEADLINE_EXCEEDED", TIMED_OUT, HTTPStatus.SERVICE_UNAVAILABLE
    ),
    UnknownOutcome: ErrorStatus(Status.DEADLINE_EXCEEDED, "UNKNOWN_OUTCOME", TIMED_OUT),
    KvorumError: ErrorStatus(Status.UNKNOWN, "UNSPECIFIED"),
}
"""A class that is not listed uses the entry of its nearest base class."""

ETCD_BY_RULE = {
    DUPLICATE_KEY: KEY_GIVEN_TWICE,
    "value_bytes_max": REQUEST_TOO_LARGE,
    "request_bytes_max": REQUEST_TOO_LARGE,
    "transaction_operations_max": TOO_MANY_OPERATIONS,
    "lease_ttl_ms_max": LEASE_TTL_TOO_LARGE,
    "session_bytes_max": TOO_MANY_REQUESTS,
}
"""etcd's errors for violations of specific rules and limits. They override STATUS_BY_ERROR."""


def error_status(error: KvorumError) -> ErrorStatus:
    if error._code in STATUS_BY_CODE:
        return STATUS_BY_CODE[error._code]
    found = next(STATUS_BY_ERROR[kind] for kind in type(error).__mro__ if kind in STATUS_BY_ERROR)
    return found._replace(etcd=ETCD_BY_RULE.get(error._rule, found.etcd))


def grpc_failure_of(error: KvorumError) -> tuple[Status, str, Metadata]:
    """Return the status, message and trailing metadata of a call that fails with `error`."""
    status, code, *_ = error_status(error)
    metadata = [(ERROR_KEY, code)]
    if isinstance(error, Compacted):
        metadata.append((OLDEST_REVISION_KEY, str(error.oldest_revision)))
    if isinstance(error, ClientClosed):
        return status, "the node is stopping; ask another one", metadata
    return status, str(error), metadata
