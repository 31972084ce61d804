"""Mutants of the gRPC gateway. See ``consensus.py`` for the conventions."""

import pytest

from kvorum import KvorumError, UnknownOutcome
from kvorum._core.call import CommandCall, Request
from kvorum._io.caller import Caller
from kvorum_proto import store_pb2 as api
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.gateway import statuses
from kvorum_server.gateway.direct_calls import DirectCall, GetCall, WriteCall
from kvorum_server.gateway.subscription import Position, Subscription
from kvorum_server.transport.status import Status


def retry_grpc_write_without_session(patch: pytest.MonkeyPatch) -> None:
    """The gateway retries a gRPC write without a session, so it can be applied twice."""
    original = WriteCall._dispatch

    def dispatch(self: DirectCall, caller: Caller, request: Request) -> None:
        if isinstance(request, CommandCall):
            request.encode_alone(repeatable=True)
        original(self, caller, request)

    patch.setattr(WriteCall, "_dispatch", dispatch)


def report_unknown_outcome_as_unavailable(patch: pytest.MonkeyPatch) -> None:
    """A gRPC write that may have been applied fails with a code that means "no effect"."""
    unavailable = statuses.ErrorStatus(Status.UNAVAILABLE, "UNAVAILABLE")
    patch.setitem(statuses.STATUS_BY_ERROR, UnknownOutcome, unavailable)


def serve_grpc_get_as_stale(patch: pytest.MonkeyPatch) -> None:
    """The gateway serves a linearizable get from any replica."""

    original = GetCall._start

    def start(self: GetCall, message: bytes) -> None:
        request = api.GetRequest.FromString(message)
        request.max_staleness_ms = request.max_staleness_ms  # if it was absent, 0 = unbounded
        original(self, request.SerializeToString())

    patch.setattr(GetCall, "_start", start)


def repeat_events_after_reattach(patch: pytest.MonkeyPatch) -> None:
    """A gRPC watch that resumes after waiting for a slow reader wrongly sends some events twice."""
    original = Subscription._create

    def create(self: Subscription, position: Position) -> WatchCreate:
        created = original(self, position)
        position.to_skip = 0
        return created

    patch.setattr(Subscription, "_create", create)


def keep_share_of_failed_call(patch: pytest.MonkeyPatch) -> None:
    """A gRPC call that fails is never subtracted from its connection's calls in flight."""
    original = DirectCall.set_exception

    def set_exception(self: DirectCall, error: KvorumError) -> None:
        self._has_share = False
        original(self, error)

    patch.setattr(DirectCall, "set_exception", set_exception)
