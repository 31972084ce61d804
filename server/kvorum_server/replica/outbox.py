"""Collects the effects that the replicas of a node produce for one batch of events.

Effects are grouped by destination: one list per peer, and one Reply per client and group. The node
can then send one frame to each, regardless of the number of groups and requests.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum_proto.command_pb2 import Result
from kvorum_server.auth.auditor import Auditor
from kvorum_server.config import Config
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

URGENT: Final = (
    FitnessReport,
    PreVoteRequest,
    PreVoteResponse,
    VoteRequest,
    VoteResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
"""Messages that are placed first in a frame, because delaying them can cause an election."""

SLICES_PER_TURN: Final = 4
"""The number of rows that all range queries together may read in one iteration of the node's main
loop, as a multiple of the ``scan_slice_rows`` option.
"""


WATCH_EVENTS_PER_COMMAND: Final = 4
"""A factor for the limit on watch events. In one iteration of its main loop, a node may process up
to ``WATCH_EVENTS_PER_COMMAND * apply_commands_max`` watch events. The factor exceeds 1 so that
lagging watches can catch up.
"""


@dataclass(slots=True)
class SendAfterSync:
    """Raft messages that must wait until a write to the write-ahead log is synced. ``last``
    identifies the last log entry of that write.
    """

    group: GroupId
    replica: ReplicaId
    term: int
    last: tuple[int, int]
    """The (index, term) of the last log entry that is being synced, or (0, 0) if no entries are
    being synced.
    """
    messages: list[tuple[ReplicaId, ConsensusMessage]]

    def __init__(
        self,
        group: GroupId,
        replica: ReplicaId,
        term: int,
        last: tuple[int, int],
        messages: list[tuple[ReplicaId, ConsensusMessage]],
    ) -> None:
        self.group = group
        self.replica = replica
        self.term = term
        self.last = last
        self.messages = messages


class TurnBudget:
    """The work that all groups may still do in this turn without delaying heartbeats. `clock` is
    the engine's.
    """

    def __init__(self, config: Config, clock: Callable[[], float] = stopped_clock) -> None:
        self.apply_time = TimeSlice(clock)
        self.points_time = TimeSlice(clock)
        self.ranges_time = TimeSlice(clock)
        self.commands = config.apply_commands_max
        """The number of commands that may still be applied in this iteration of the node's main
        loop. An expensive command, such as a range delete, counts as several.
        """
        self.points = config.apply_commands_max
        """The number of single-key reads that may still run in this iteration of the node's main
        loop.
        """
        self.rows = SLICES_PER_TURN * config.scan_slice_rows
        """The number of storage rows that range queries may still read in this iteration of the
        node's main loop.
        """
        self.reply_bytes = config.turn_reply_bytes_max
        """The number of bytes of query results that may still be produced in this iteration of the
        node's main loop.
        """
        self.watch_effort = WATCH_EVENTS_PER_COMMAND * config.apply_commands_max
        """The remaining work budget for watches in this iteration of the node's main loop. Reading
        an event from the change history costs one unit. Delivering the event costs extra, depending
        on its size.
        """


class Outbox:
    """Collects the messages, client replies and log records that a node produces while it processes
    one batch of events. ``budget`` limits the work done for that batch.
    """

    def __init__(
        self,
        budget: TurnBudget | None = None,
        auditor: Auditor | None = None,
        moment: float = 0.0,
        arrived_at: float = 0.0,
        wall_us: int = 0,
        name_of: Callable[[int], str] = str,
    ) -> None:
        self.wall_us = wall_us
        """The Unix time in microseconds, or 0. It dates revisions, and must not decide anything."""
        self.name_of = name_of
        """Returns the name of the user with a given number."""
        self.budget = TurnBudget(Config()) if budget is None else budget
        self.auditor = Auditor((), is_on=False) if auditor is None else auditor
        self.moment = moment
        """The time in seconds at which the batch of events is processed; used for metrics."""
        self.arrived_at = arrived_at
        """The time in seconds at which the first event of the batch arrived."""
        self.urgent: dict[NodeId, list[Envelope]] = {}
        self.messages: dict[NodeId, list[Envelope]] = {}
        self.records: list[Record] = []
        self.reads: list[DiskRead] = []
        self.log_reads: list[LogRead] = []
        self.held: list[SendAfterSync] = []
        self.replies: dict[tuple[int, GroupId], Reply] = {}
        self.watchers: dict[int, Watched] = {}
        self.transitions: list[Transition] = []
        self.when_durable: list[Callable[[], None]] = []
        """Callbacks to run once ``records`` are durable."""
        self.served = ServedRequests()
        self.refusals: dict[int, int] = {}

    def send(self, peer: NodeId, envelope: Envelope) -> None:
        """Queue the message `envelope` for the node `peer`. Use this only for messages that need
        not wait for a log write to become durable.
        """
        lane = self.urgent if isinstance(envelope.message, URGENT) else self.messages
        lane.setdefault(peer, []).append(envelope)

    def send_message(
        self, peer: NodeId, group: GroupId, source: ReplicaId, target: ReplicaId, message: Message
    ) -> None:
        """Queue a message from one replica of a group to another. Use this only for messages that
        need not wait for a log write to become durable.
        """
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
        """Queue results for a client. Results for the same client and group share one Reply."""
        assert len(ids) == len(results)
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
            reply.term, reply.commit = term, commit

    def _count_refusals(self, results: list[bytes]) -> None:
        for result in results:
            if result.startswith(ERROR):
                code = Result.FromString(result).error.code
                self.refusals[code] = self.refusals.get(code, 0) + 1

    def watched(self, connection: int) -> Watched:
        """Return the ``Watched`` buffer of outgoing watch events for the client connection with the
        id `connection`. Create the buffer on first use.
        """
        watched = self.watchers.get(connection)
        if watched is None:
            watched = self.watchers[connection] = Watched(connection)
        return watched

    def into(self, effects: Effects) -> None:
        """Copy this outbox's messages, replies, watch events and statistics into `effects`, the
        result of processing one batch of events.

        Records for the write-ahead log are not copied. The caller must handle them separately.
        """
        for peer, envelopes in self.urgent.items():
            effects.messages[peer] = envelopes
        for peer, envelopes in self.messages.items():
            effects.messages.setdefault(peer, []).extend(envelopes)
        effects.replies.extend(self.replies.values())
        effects.watched.extend(self.watchers.values())
        effects.transitions.extend(self.transitions)
        effects.reads = self.reads
        effects.log_reads = self.log_reads
        effects.served = self.served.take()
        effects.refusals = self.refusals
