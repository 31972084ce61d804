"""Collects the effects that the replicas of a node produce during one turn.

Effects are grouped by destination: one list per peer, and one Reply per client and group. The shell
can then send one frame to each, regardless of the number of groups and requests.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum_proto.command_pb2 import Result
from kvorum_server.auth.auditor import Auditor
from kvorum_server.config import Config
from kvorum_server.events import Effects, Reply, Transition, Watched
from kvorum_server.replica.timing import ERROR, ServedRequests, errors_in
from kvorum_server.storage.record import Record
from kvorum_server.types import (
    ConsensusMessage,
    Envelope,
    GroupId,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    NodeId,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

URGENT = (
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
    VoteResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
"""Messages that are placed first in a frame, because delaying them can cause an election."""

SLICES_PER_TURN = 4
"""The number of full ``scan_slice_rows`` slices that one turn may read."""


WATCHING_PER_TURN = 4
"""Watch events that a turn may deliver per command that it may apply. It exceeds 1 so that watches
can catch up.
"""


@dataclass(frozen=True, slots=True)
class SendAfterSync:
    """A replica's pending write, and the messages to send once it is durable."""

    group: GroupId
    replica: ReplicaId
    term: int
    last: tuple[int, int]
    """Index and term of the last entry of the log when the write was made."""
    messages: list[tuple[ReplicaId, ConsensusMessage]]


@dataclass(slots=True)
class TurnBudget:
    """The work that a turn may still do without delaying heartbeats.

    All groups of the node share the budget. Work that does not fit continues in the next turn.
    """

    commands: int
    """Commands to apply. Keys visited by range operations also count."""
    points: int
    """Single keys to read."""
    rows: int
    """Rows to read for ranges."""
    reply_bytes: int
    """Bytes of query results."""
    watch_effort: int
    """Events to examine and deliver for watches."""

    @classmethod
    def of(cls, config: Config) -> "TurnBudget":
        """Return the full budget for a new turn."""
        return cls(
            commands=config.apply_commands_max,
            points=config.apply_commands_max,
            rows=SLICES_PER_TURN * config.scan_slice_rows,
            reply_bytes=config.turn_reply_bytes_max,
            watch_effort=WATCHING_PER_TURN * config.apply_commands_max,
        )


@dataclass(slots=True)
class Outbox:
    """The output of one turn so far, and its remaining budget."""

    urgent: dict[NodeId, list[Envelope]] = field(default_factory=dict)
    messages: dict[NodeId, list[Envelope]] = field(default_factory=dict)
    records: list[Record] = field(default_factory=list)
    held: list[SendAfterSync] = field(default_factory=list)
    replies: dict[tuple[int, GroupId], Reply] = field(default_factory=dict)
    watchers: dict[int, Watched] = field(default_factory=dict)
    transitions: list[Transition] = field(default_factory=list)
    when_durable: list[Callable[[], None]] = field(default_factory=list)
    """Callbacks to run once this turn's write is durable."""
    budget: TurnBudget = field(default_factory=lambda: TurnBudget.of(Config()))
    moment: float = 0.0
    """The time of the turn; see ``ReplicaManager.turn``."""
    arrived_at: float = 0.0
    """The arrival time of the turn's first event."""
    served: ServedRequests = field(default_factory=ServedRequests)
    refusals: dict[int, int] = field(default_factory=dict)
    auditor: Auditor = field(default_factory=lambda: Auditor((), is_on=False))

    def send(self, peer: NodeId, envelope: Envelope) -> None:
        """Queue an envelope that can be sent immediately."""
        lane = self.urgent if isinstance(envelope.message, URGENT) else self.messages
        lane.setdefault(peer, []).append(envelope)

    def send_message(
        self, peer: NodeId, group: GroupId, source: ReplicaId, target: ReplicaId, message: Message
    ) -> None:
        """Queue a message between two replicas of a group that can be sent immediately."""
        self.send(peer, Envelope(group, source, target, message))

    def reply(
        self,
        connection: int,
        group: GroupId,
        ids: list[int],
        results: list[bytes],
        term: int,
        log_time: int,
        revision: int,
    ) -> None:
        """Queue results for a client. A turn has one Reply per client and group."""
        assert len(ids) == len(results)
        if connection > 0 and errors_in(results):
            self._count_refusals(results)
        place = (connection, group)
        reply = self.replies.get(place)
        if reply is None:
            self.replies[place] = Reply(connection, group, ids, results, term, log_time, revision)
        else:
            reply.ids.extend(ids)
            reply.results.extend(results)

    def _count_refusals(self, results: list[bytes]) -> None:
        for result in results:
            if result.startswith(ERROR):
                code = Result.FromString(result).error.code
                self.refusals[code] = self.refusals.get(code, 0) + 1

    def watched(self, connection: int) -> Watched:
        """Return this turn's watch output for `connection`, creating it if necessary."""
        watched = self.watchers.get(connection)
        if watched is None:
            watched = self.watchers[connection] = Watched(connection)
        return watched

    def into(self, effects: Effects) -> None:
        """Move the output into `effects`, except for the records, which become a Write."""
        for peer, envelopes in self.urgent.items():
            effects.messages[peer] = envelopes
        for peer, envelopes in self.messages.items():
            effects.messages.setdefault(peer, []).extend(envelopes)
        effects.replies.extend(self.replies.values())
        effects.watched.extend(self.watchers.values())
        effects.transitions.extend(self.transitions)
        effects.served = self.served.take()
        effects.refusals = self.refusals
