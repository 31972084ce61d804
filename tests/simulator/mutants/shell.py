"""Mistakes to plant between a Host and the outside: the log writer, and the streams of a node.

As in ``consensus.py``: each function breaks the product in one place for as long as its
patch lasts, and its docstring says the mistake in one sentence.
"""

import pytest

from kvorum_proto.peer_pb2 import PeerHello
from kvorum_server.clients.client_streams import ClientStream
from kvorum_server.clients.load_shedding import FairShareLimiter
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.peers import peer_streams
from kvorum_server.peers.handshake import Self, judge


def confirm_what_is_only_appended(patch: pytest.MonkeyPatch) -> None:
    """A write is confirmed when it is in the log, not when it is durable there."""

    def sync(self: LogWriter, newest: int | None) -> None:
        original(self, newest)
        if newest is not None:
            self._appended(newest)

    original = LogWriter._sync
    patch.setattr(LogWriter, "_sync", sync)


def forget_whom_one_has_met(patch: pytest.MonkeyPatch) -> None:
    """A node judges every hello as if it were the first: an old copy of a disk is let in."""

    def judge_as_new(own: Self, other: PeerHello, before: object, reached: object) -> None:
        judge(own, other)

    patch.setattr(peer_streams, "judge", judge_as_new)


def keep_the_shares_of_the_answered(patch: pytest.MonkeyPatch) -> None:
    """A request that is answered goes on counting: in the end nobody gets in any more."""
    patch.setattr(FairShareLimiter, "give_back", lambda self, connection, requests: None)


def never_relieve_a_slow_client(patch: pytest.MonkeyPatch) -> None:
    """Who was slow once is told nothing any more, however quick it has become."""
    patch.setattr(ClientStream, "written", lambda self: None)
