"""Collects the effects that the replicas of a node produce in one turn.

Effects are grouped by destination: one list per peer, and one Reply per client and group. The node
can then send one frame to each, regardless of the number of groups and requests.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum_proto.command_pb2 import Result
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_server.auth.auditor import Auditor
from kvorum_server.config.options import Config
from kvorum_server.events import Effects, Reply, Transition, Watched
from kvorum_server.replica.timing import ERROR, ServedRequests, errors_in
from kvorum_server.storage.record import Record
from kvorum_server.storage.time_slice import TimeSlice, stopped_clock
from kvorum_server.types import (
    ConsensusMessage,
    DiskRead,
    Envelope,
    FitnessReport,
    GroupId,
    HeartbeatRequest,
    HeartbeatResponse,
    LogRead,
    Message,
    NodeId,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

SLICES_PER_TURN: Final = 4
"""The rows that all range queries may read in a turn, as a multiple of ``scan_slice_rows``."""


WATCH_EVENTS_PER_COMMAND: Final = 4
"""The initial ``TurnBudget.watch_effort``, as a multiple of ``apply_commands_max``. It exceeds 1 so
that lagging watches can catch up.
"""


@dataclass(slots=True)
class SendAfterSync:
    """Messages that must wait until a write to the write-ahead log is durable."""

    group: GroupId
    replica: ReplicaId
    term: int
    last: tuple[int, int]
    """The (index, term) of the last entry in that write, or (0, 0) if it has none."""
    messages: list[tuple[ReplicaId, ConsensusMessage]]

    def __init__(
        self,
        group: GroupId,
        replica: ReplicaId,
        term: int,
        last: tuple[int, int],
        messages: list[tuple[ReplicaId, ConsensusMessage]],
    ) -> None:
        # Hand-written for speed: mypyc does not compile generated constructors.
        self.group = group
        self.replica = replica
        self.term = term
        self.last = last
        self.messages = messages


class TurnBudget:
    """The work that all groups may still do in this turn without delaying heartbeats.

    `clock` times the three kinds of work: applying, single-key reads and range queries.
    """

    def __init__(self, config: Config, clock: Callable[[], float] = stopped_clock) -> None:
        self.apply_time = TimeSlice(clock)
        self.points_time = TimeSlice(clock)
        self.ranges_time = TimeSlice(clock)
        self._commands_max = config.apply_commands_max
        self._rows_max = SLICES_PER_TURN * config.scan_slice_rows
        self._reply_bytes_max = config.turn_reply_bytes_max
        self.reset()

    def reset(self) -> None:
        self.apply_time.reset()
        self.points_time.reset()
        self.ranges_time.reset()
        self.commands = self._commands_max
        """Commands to apply. An expensive one, such as a range delete, counts as several."""
        self.points = self._commands_max
        """Single-key reads."""
        self.rows = self._rows_max
        """Rows for range queries."""
        self.reply_bytes = self._reply_bytes_max
        """Bytes of query results."""
        self.watch_effort = WATCH_EVENTS_PER_COMMAND * self._commands_max
        """Units of work for watches. Reading an event costs one unit. Delivering it costs more,
        depending on its size.
        """


class Outbox:
    """One object serves all turns, each of which calls :meth:`begin` and :meth:`into`."""

    def __init__(
        self,
        budget: TurnBudget | None = None,
        auditor: Auditor | None = None,
        name_of: Callable[[int], str] = str,
    ) -> None:
        self.wall_us = 0
        """The Unix time in microseconds, or 0. It dates revisions and is reported to clients. The
        node's timeouts must not depend on it, because the system clock can jump.
        """
        self.level = OLDEST_LEVEL
        """The cluster's feature level, which is read once per turn."""
        self.name_of = name_of
        """Returns the name of the user with a given number."""
        self.budget = TurnBudget(Config()) if budget is None else budget
        self.auditor = Auditor((), is_on=False) if auditor is None else auditor
        self.moment = 0.0
        """The monotonic time of the turn in seconds, for metrics, admission and scans."""
        self.arrived_at = 0.0
        """When the turn's first event arrived, in seconds."""
        self.urgent: dict[NodeId, list[Envelope]] = {}
        self.messages: dict[NodeId, list[Envelope]] = {}
        self.records: list[Record] = []
        self.reads: list[DiskRead] = []
        self.log_reads: list[LogRead] = []
        self.held: list[SendAfterSync] = []
        """The messages that wait until ``records`` and all earlier records are durable."""
        self.replies: dict[tuple[int, GroupId], Reply] = {}
        """The replies by (connection, group)."""
        self.watchers: dict[int, Watched] = {}
        self.transitions: list[Transition] = []
        self.when_durable: list[Callable[[], None]] = []
        """Callbacks to run once ``records`` are durable."""
        self.served = ServedRequests()
        self.refusals: dict[int, int] = {}
        """The number of rejected client requests, by error code."""

    def begin(self, moment: float, arrived_at: float, wall_us: int) -> None:
        self.moment = moment
        self.arrived_at = arrived_at
        self.wall_us = wall_us
        self.budget.reset()

    def send(self, peer: NodeId, envelope: Envelope) -> None:
        """Queue a message for `peer` that need not wait for a sync."""
        lane = self.urgent if is_urgent(envelope.message) else self.messages
        queued = lane.get(peer)
        if queued is None:
            lane[peer] = [envelope]
        else:
            queued.append(envelope)

    def send_message(
        self, peer: NodeId, group: GroupId, source: ReplicaId, target: ReplicaId, message: Message
    ) -> None:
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
        commit: int = 0,
    ) -> None:
        """Queue the encoded `results` of the requests `ids`."""
        assert len(ids) == len(results)
        # Only clients have positive connection ids (see `requests.py`).
        if connection > 0 and errors_in(results):
            self._count_refusals(results)
        place = (connection, group)
        reply = self.replies.get(place)
        if reply is None:
            self.replies[place] = Reply(
                connection, group, ids, results, term, log_time, revision, commit
            )
        else:
            reply.ids.extend(ids)
            reply.results.extend(results)
            # The fields describe the replica, and must not be older than the latest result.
            reply.term = term
            reply.log_time = log_time
            reply.revision = revision
            reply.commit = commit

    def _count_refusals(self, results: list[bytes]) -> None:
        for result in results:
            if result.startswith(ERROR):
                code = Result.FromString(result).error.code
                self.refusals[code] = self.refusals.get(code, 0) + 1

    def watched(self, connection: int) -> Watched:
        watched = self.watchers.get(connection)
        if watched is None:
            watched = self.watchers[connection] = Watched(connection)
        return watched

    def into(self, effects: Effects) -> None:
        """Move the output into `effects`, and leave the outbox empty. The caller must have taken
        ``records``, and the messages and callbacks that wait for a sync.
        """
        if self.urgent:
            for peer, envelopes in self.messages.items():
                self.urgent.setdefault(peer, []).extend(envelopes)
            self.messages, self.urgent = self.urgent, {}
        if self.messages:
            effects.messages, self.messages = self.messages, {}
        if self.replies:
            effects.replies, self.replies = tuple(self.replies.values()), {}
        if self.watchers:
            effects.watched, self.watchers = tuple(self.watchers.values()), {}
        if self.transitions:
            effects.transitions, self.transitions = tuple(self.transitions), []
        if self.reads:
            effects.reads, self.reads = tuple(self.reads), []
        if self.log_reads:
            effects.log_reads, self.log_reads = tuple(self.log_reads), []
        if self.refusals:
            effects.refusals, self.refusals = tuple(self.refusals.items()), {}
        effects.served = self.served.take()
        if self.records or self.held or self.when_durable:
            self.records, self.held, self.when_durable = [], [], []


def is_urgent(message: Message) -> bool:
    """Return whether `message` goes first in a frame, because a delay can cause an election."""
    is_heartbeat = isinstance(message, (HeartbeatRequest, HeartbeatResponse, FitnessReport))
    is_vote = isinstance(message, (PreVoteRequest, PreVoteResponse, VoteRequest, VoteResponse))
    return is_heartbeat or is_vote
