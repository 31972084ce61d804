"""Mutants of the gRPC backend. See ``consensus.py`` for the conventions."""

import sys

import pytest

from kvorum import KvorumError, UnknownOutcome
from kvorum._core.call import CommandCall, Request
from kvorum._io.caller import Caller
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.wire.watch_position import WatchPosition
from kvorum_server.api.backend import statuses
from kvorum_server.api.backend.limits import Limits
from kvorum_server.api.backend.subscription import Subscription
from kvorum_server.api.store import methods
from kvorum_server.api.store.requests import get_query
from kvorum_server.transport.status import Status


def retry_grpc_write_without_session(patch: pytest.MonkeyPatch) -> None:
    """The backend retries a gRPC write without a session, so it can be applied twice."""
    original = Caller.submit

    def submit(self: Caller, call: Request) -> None:
        if isinstance(call, CommandCall):
            call.encode_alone(repeatable=True)
        original(self, call)

    patch.setattr(Caller, "submit", submit)


def report_unknown_outcome_as_unavailable(patch: pytest.MonkeyPatch) -> None:
    """A gRPC write that may have been applied fails with a code that means "no effect"."""
    unavailable = statuses.ErrorStatus(Status.UNAVAILABLE, "UNAVAILABLE")
    patch.setitem(statuses.STATUS_BY_ERROR, UnknownOutcome, unavailable)


def serve_grpc_get_as_stale(patch: pytest.MonkeyPatch) -> None:
    """The backend serves a linearizable get from any replica."""
    patch.setattr(methods, "get_query", lambda request, _: get_query(request, True))


def repeat_events_after_reattach(patch: pytest.MonkeyPatch) -> None:
    """A gRPC watch that resumes after waiting for a slow reader wrongly sends some events twice."""
    original = Subscription._create

    def create(self: Subscription, position: WatchPosition) -> WatchCreate:
        created = original(self, position)
        position.repeats = 0
        return created

    patch.setattr(Subscription, "_create", create)


def keep_share_of_failed_call(patch: pytest.MonkeyPatch) -> None:
    """A gRPC call that fails is never subtracted from its connection's calls in flight."""
    original = Limits.end_call

    def end_call(self: Limits, connection: str) -> None:
        if not isinstance(sys.exception(), KvorumError):
            original(self, connection)

    patch.setattr(Limits, "end_call", end_call)
