"""Mutants of a node's log writer and streams. See ``consensus.py`` for the conventions."""

import pytest

from kvorum_proto.peer_pb2 import PeerHello
from kvorum_server.api.native.client_streams import ClientStream
from kvorum_server.api.native.load_shedding import FairShareLimiter
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.peers import peer_streams
from kvorum_server.peers.handshake import LocalNode, validate_hello


def confirm_unsynced_write(patch: pytest.MonkeyPatch) -> None:
    """A write is confirmed when it is appended, before it is durable."""

    def sync(self: LogWriter, newest: int | None) -> None:
        original(self, newest)
        if newest is not None:
            self._appended(newest)

    original = LogWriter._sync
    patch.setattr(LogWriter, "_sync", sync)


def forget_peer_hellos(patch: pytest.MonkeyPatch) -> None:
    """A node forgets earlier handshakes, so it wrongly accepts a peer restored from an old disk."""

    def validate_as_new(own: LocalNode, other: PeerHello, before: object, reached: object) -> None:
        validate_hello(own, other)

    patch.setattr(peer_streams, "validate_hello", validate_as_new)


def leak_request_quota(patch: pytest.MonkeyPatch) -> None:
    """Completed requests still count against the limit, so all requests are eventually rejected."""
    patch.setattr(FairShareLimiter, "release", lambda self, connection, requests: None)


def never_resume_slow_client(patch: pytest.MonkeyPatch) -> None:
    """A node wrongly never resumes sending to a slow client, even after the client catches up."""
    patch.setattr(ClientStream, "written", lambda self: None)
