"""The errors of etcd's API. Clients recognize them by their exact text, so never reword one."""

from typing import NamedTuple

from kvorum import _errors as sdk
from kvorum_proto.command_pb2 import PERMISSION_DENIED as DENIED_CODE
from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error
from kvorum_server.gateway.statuses import error_status
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status


class Failure(NamedTuple):
    """The gRPC status and the message with which a call fails."""

    status: Status
    message: str


class EtcdError(sdk.KvorumError):
    """The exception that a handler raises to fail an etcd API call. The ``failure`` attribute holds
    the gRPC status code and the message for the client.
    """

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message)
        self.failure = failure


def etcd_failure(status: Status, text: str) -> Failure:
    """Build a gRPC error in etcd's format, with `status` and the message "etcdserver: " +
    `text`.
    """
    return Failure(status, f"etcdserver: {text}")


def kvorum_failure(status: Status, text: str) -> Failure:
    """Build a gRPC error with `status` and the message "kvorum: " + `text`. Use this for errors
    that have no equivalent in etcd.
    """
    return Failure(status, f"kvorum: {text}")


EMPTY_KEY = etcd_failure(Status.INVALID_ARGUMENT, "key is not provided")
KEY_NOT_FOUND = etcd_failure(Status.INVALID_ARGUMENT, "key not found")
VALUE_PROVIDED = etcd_failure(Status.INVALID_ARGUMENT, "value is provided")
LEASE_PROVIDED = etcd_failure(Status.INVALID_ARGUMENT, "lease is provided")
TOO_MANY_OPERATIONS = etcd_failure(Status.INVALID_ARGUMENT, "too many operations in txn request")
DUPLICATE_KEY = etcd_failure(Status.INVALID_ARGUMENT, "duplicate key given in txn request")
INVALID_SORT_OPTION = etcd_failure(Status.INVALID_ARGUMENT, "invalid sort option")
REQUEST_TOO_LARGE = etcd_failure(Status.INVALID_ARGUMENT, "request is too large")
COMPACTED = etcd_failure(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION = etcd_failure(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
LEASE_NOT_FOUND = etcd_failure(Status.NOT_FOUND, "requested lease not found")
LEASE_EXISTS = etcd_failure(Status.FAILED_PRECONDITION, "lease already exists")
LEASE_TTL_TOO_LARGE = etcd_failure(Status.OUT_OF_RANGE, "too large lease TTL")
NO_SPACE = etcd_failure(Status.RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
TOO_MANY_REQUESTS = etcd_failure(Status.RESOURCE_EXHAUSTED, "too many requests")
USER_EMPTY = etcd_failure(Status.INVALID_ARGUMENT, "user name is empty")
INVALID_TOKEN = etcd_failure(Status.UNAUTHENTICATED, "invalid auth token")
PERMISSION_DENIED = etcd_failure(Status.PERMISSION_DENIED, "permission denied")
NO_LEADER = etcd_failure(Status.UNAVAILABLE, "no leader")
STOPPED = etcd_failure(Status.UNAVAILABLE, "server stopped")
TIMED_OUT = etcd_failure(Status.UNAVAILABLE, "request timed out")
STREAM_NEEDS_LOGIN = kvorum_failure(
    Status.UNAVAILABLE,
    "the token of this stream is missing, expired or revoked; log in and open the stream again",
)

_FAILURE_BY_ERROR: dict[type, Failure] = {
    sdk.KeyNotFound: KEY_NOT_FOUND,
    sdk.Compacted: COMPACTED,
    sdk.FutureRevision: FUTURE_REVISION,
    sdk.LeaseNotFound: LEASE_NOT_FOUND,
    sdk.LeaseExists: LEASE_EXISTS,
    sdk.DiskFull: NO_SPACE,
    sdk.Busy: TOO_MANY_REQUESTS,
    sdk.Unauthenticated: INVALID_TOKEN,
    sdk.PermissionDenied: PERMISSION_DENIED,
    sdk.Unavailable: NO_LEADER,
    sdk.WrongGroup: NO_LEADER,
    sdk.ClientClosed: STOPPED,
    sdk.DeadlineExceeded: TIMED_OUT,
    sdk.UnknownOutcome: TIMED_OUT,
    sdk.Locked: TIMED_OUT,
}

_FAILURE_BY_PHRASE = {
    "writes a key twice": DUPLICATE_KEY,
    "value_bytes_max": REQUEST_TOO_LARGE,
    "request_bytes_max": REQUEST_TOO_LARGE,
    "transaction_operations_max": TOO_MANY_OPERATIONS,
    "lease_ttl_ms_max": LEASE_TTL_TOO_LARGE,
    "session_bytes_max": TOO_MANY_REQUESTS,
    "stores too many bytes": TOO_MANY_REQUESTS,  # the same error from release 0.2.0
}
"""Maps a phrase in the message of a kvorum ``InvalidRequest`` error to the equivalent etcd error.

The message must be matched because many different problems share the same error code.
"""


def failure_of(error: sdk.KvorumError) -> Failure:
    """Return etcd's equivalent of `error`. Keep kvorum's message if there is no equivalent."""
    if isinstance(error, EtcdError):
        return error.failure
    for kind in type(error).__mro__:
        if kind in _FAILURE_BY_ERROR:
            return _FAILURE_BY_ERROR[kind]
    if isinstance(error, sdk.InvalidRequest):
        for phrase, failure in _FAILURE_BY_PHRASE.items():
            if phrase in str(error):
                return failure
    return kvorum_failure(error_status(error).status, str(error))


def failure_of_rejection(error: Error, caller: RemoteCaller) -> Failure:
    """Convert the authentication or authorization error `error` to etcd's equivalent. `caller` is
    the client that was rejected.
    """
    if error.code == UNAUTHENTICATED:
        if caller.token:
            return INVALID_TOKEN
        return PERMISSION_DENIED if caller.names.user else USER_EMPTY
    if error.code == DENIED_CODE:
        return PERMISSION_DENIED
    return kvorum_failure(Status.UNAVAILABLE, error.message)
