"""The errors that only etcd's API has, and the conversion of kvorum's errors to etcd's. Never
reword an ``etcd_failure``, because clients match its text.
"""

from kvorum import KvorumError
from kvorum_proto.command_pb2 import PERMISSION_DENIED as DENIED_CODE
from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error
from kvorum_server.api.backend.statuses import (
    INVALID_TOKEN,
    PERMISSION_DENIED,
    Failure,
    error_status,
    etcd_failure,
)
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status


class EtcdError(KvorumError):
    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message)
        self.failure = failure


def kvorum_failure(status: Status, text: str) -> Failure:
    """Return a failure that has no equivalent in etcd."""
    return Failure(status, f"kvorum: {text}")


EMPTY_KEY = etcd_failure(Status.INVALID_ARGUMENT, "key is not provided")
VALUE_PROVIDED = etcd_failure(Status.INVALID_ARGUMENT, "value is provided")
LEASE_PROVIDED = etcd_failure(Status.INVALID_ARGUMENT, "lease is provided")
INVALID_SORT_OPTION = etcd_failure(Status.INVALID_ARGUMENT, "invalid sort option")
USER_EMPTY = etcd_failure(Status.INVALID_ARGUMENT, "user name is empty")
NOT_JOINED = kvorum_failure(Status.UNAVAILABLE, "this node has not joined a cluster yet; retry")
STREAM_NEEDS_LOGIN = kvorum_failure(
    Status.UNAVAILABLE,
    "the token of this stream is missing, expired or revoked; log in and open the stream again",
)


def failure_of(error: KvorumError) -> Failure:
    """Return etcd's equivalent of `error`. Keep kvorum's message if there is no equivalent."""
    if isinstance(error, EtcdError):
        return error.failure
    found = error_status(error)
    return found.etcd or kvorum_failure(found.status, str(error))


def failure_of_rejection(error: Error, caller: RemoteCaller) -> Failure:
    """Return etcd's equivalent of the authentication or authorization `error` of `caller`."""
    if error.code == UNAUTHENTICATED:
        if caller.token:
            return INVALID_TOKEN
        # There is no token, and the certificate names either an unknown user or none.
        return PERMISSION_DENIED if caller.names.user else USER_EMPTY
    if error.code == DENIED_CODE:
        return PERMISSION_DENIED
    return kvorum_failure(Status.UNAVAILABLE, error.message)
