"""Sends internal commands from this node to the leader of any Raft group, and handles the
responses.

Groups need to send commands to each other. For example, each group reports its members to the group
that stores the cluster's metadata, and a transaction must finish in all of its groups.

One such command is a *call*. A call is handled like a client request. It is sent to the presumed
leader, which responds after it has applied the command. A node that is not the leader rejects the
call and names the leader, if it knows one.

A call from a node to itself is queued, and handled in the next ``ReplicaManager.turn``.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from kvorum_proto.command_pb2 import (
    BUSY,
    NOT_LEADER,
    UNCERTAIN,
    WRONG_GROUP,
    CommandBatch,
    Result,
    Submission,
)
from kvorum_server.events import Proposed
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.requests import NODES
from kvorum_server.state_machine import DeferredRequest
from kvorum_server.types import Envelope, GroupAnswer, GroupCall, GroupId, NodeId

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

HOPS_MAX = 3
"""The maximum number of nodes that are tried, one after another, to deliver one request to a Raft
group's leader.
"""

RETRY_TICKS_MIN = 20
"""The minimum number of ticks before an unanswered request to another Raft group is sent again. If
responses are slow, the interval grows to twice the latest response time.
"""

CALL_TIMEOUT_TICKS = 120
"""The number of ticks after which an unanswered request to a Raft group's leader is forgotten. A
later response is ignored. Long election timeouts extend it.

This is longer than ``RETRY_TICKS_MIN`` because a response can take two round trips on a slow
network: one to the leader, and one from the leader to its followers.
"""

FOLLOW_UPS_MAX = 1024
"""The maximum number of follow-up commands of one type that a partition may have queued or in
flight. A follow-up command records another group's response, such as the outcome of a transaction,
in the partition's own log.
"""

ResultCallback = Callable[[Result], None]


@dataclass(slots=True)
class GroupRequest:
    """A command that this node has sent to the leader of a Raft group. Its response is pending."""

    group: GroupId
    commands: bytes
    on_result: ResultCallback | None
    begun_at: int
    """The tick at which the call started."""
    deferred: bytes = b""
    """The name under which this request's retry timer is stored, or empty if it has no retry timer.
    Only the requests that finish cross-partition transactions have one.
    """
    hops: int = 0
    is_overdue: bool = False


class GroupRequests:
    """Sends commands that this node generates itself to the leaders of Raft groups. Also handles
    such commands from other nodes.

    `peers` is the set of connected nodes.

    All these commands are idempotent, and the code that sends one retries until it observes the
    effect. This class may therefore drop a command. It does so after a few redirects that reach no
    leader, or immediately after a BUSY error.
    """

    def __init__(
        self,
        *,
        identity: NodeId,
        election_ticks: int,
        directory: ClusterView,
        peers: Collection[NodeId],
        activate: Callable[["Replica"], object],
    ) -> None:
        """Start with no pending requests. `activate` is a callback that marks a replica as having
        work, so that the ReplicaManager processes it.
        """
        self._timeout_ticks = max(CALL_TIMEOUT_TICKS, 3 * election_ticks)
        self._activate = activate
        self._identity = identity
        self._directory = directory
        self._peers = peers
        self._ticks = 0
        self._last_number = 0
        self._calls: dict[int, GroupRequest] = {}
        self._leaders: dict[GroupId, NodeId] = {}
        """The node that last responded as the leader of each group."""
        self._served: dict[int, tuple[NodeId, int]] = {}
        """The requests for Raft group leaders that this node has received and not yet answered.
        Maps this node's id for each request to (sending node, the sender's id for the request).
        """
        self._own: list[Envelope] = []
        self._deferred_requests: dict[bytes, int] = {}
        """The retry timers of the requests that finish cross-partition transactions. Maps the name
        of each request to the tick at which it may be sent again.
        """
        self._retry_ticks = RETRY_TICKS_MIN

    def tick(self) -> None:
        """Advance by one timer tick, and expire retry timers and unanswered requests to Raft group
        leaders. This method does not resend an expired request; the code that sent it must do so.
        """
        self._ticks += 1
        for number, call in list(self._calls.items()):
            age = self._ticks - call.begun_at
            if age < self._retry_ticks:
                break  # calls are ordered by age
            if not call.is_overdue:
                call.is_overdue = True
                self._leaders.pop(call.group, None)
            if age >= self._timeout_ticks:
                del self._calls[number]
        for name in [name for name, at in self._deferred_requests.items() if at <= self._ticks]:
            del self._deferred_requests[name]

    # --- Outgoing calls ---

    def call(
        self,
        group: GroupId,
        command: Submission,
        outbox: Outbox,
        on_result: ResultCallback | None = None,
        deferred: bytes = b"",
    ) -> None:
        """Send `command` to the leader of `group`. `on_result` gets the result, if one arrives."""
        self._last_number += 1
        commands = CommandBatch(submissions=[command]).SerializeToString()
        call = self._calls[self._last_number] = GroupRequest(
            group, commands, on_result, self._ticks, deferred
        )
        self._send(self._last_number, call, self._leader_of(group), outbox)

    def run_deferred_requests(self, replica: "Replica", outbox: Outbox) -> None:
        """Send the requests that finish a partition's cross-partition transactions, such as a query
        for a transaction's outcome. `replica` must be the leader of that partition.

        The requests come from ``StateMachine.deferred_requests`` and go to the participants of each
        transaction. Call this method regularly, because it also retries unanswered requests.
        """

        # An unfinished transaction holds locks that clients may be waiting for, so its request is
        # retried while it is needed: at the next tick if the request was dropped, or after the
        # retry interval if it is unanswered.
        in_flight, follow_ups = self._deferred_requests, replica.requests.follow_ups
        retry_at = self._ticks + self._retry_ticks
        if follow_ups:
            in_flight.update(dict.fromkeys(follow_ups, retry_at))
        # A client learns of its lock only at commit, so measure its inactivity from then.
        log_time = replica.log_time - replica.commit_delay_ms
        wanted = replica.machine.deferred_requests(log_time, in_flight, self._directory.level)
        if not wanted:
            return

        def on_result(deferred: DeferredRequest, result: Result) -> None:
            # A response may require a command in this partition's own log. That command is queued
            # until the log accepts it.
            command = deferred.conclude(result)
            if command is not None and replica.is_leader:
                replica.requests.queue_follow_up(
                    deferred.name, command, FOLLOW_UPS_MAX, is_urgent=deferred.is_urgent
                )
                if deferred.is_urgent:
                    self._activate(replica)

        for deferred in wanted:
            in_flight[deferred.name] = retry_at
            self.call(
                deferred.group,
                deferred.command,
                outbox,
                partial(on_result, deferred),
                deferred.name,
            )

    def _leader_of(self, group: GroupId) -> NodeId | None:
        """Return the node to which a command for the Raft group `group` should be sent. Prefer the
        presumed leader, then another connected node with a replica. Return None if there is
        neither.
        """
        leader = self._directory.leader_of(group) or self._leaders.get(group)
        return leader or self._holder(group, self._identity)

    def _holder(self, group: GroupId, tried: NodeId) -> NodeId | None:
        """Choose a connected node that has a replica of `group`, or return None if there is none.
        The node `tried` is excluded. Successive requests rotate through the candidates.
        """
        holders = self._directory.holders(group)
        reachable = [one for one in holders if one != tried and one in self._peers]
        return reachable[self._last_number % len(reachable)] if reachable else None

    def _send(self, number: int, call: GroupRequest, target: NodeId | None, outbox: Outbox) -> None:
        if target is None:
            del self._calls[number]
            if call.deferred in self._deferred_requests and not call.is_overdue:
                self._deferred_requests[call.deferred] = self._ticks + 1
            return
        call.hops += 1
        self._deliver(target, call.group, GroupCall(number, call.commands), outbox)

    def _deliver(
        self, target: NodeId, group: GroupId, message: GroupCall | GroupAnswer, outbox: Outbox
    ) -> None:
        envelope = Envelope(group, 0, 0, message)
        if target == self._identity:
            self._own.append(envelope)
        else:
            outbox.send(target, envelope)

    def _handle_response(self, response: GroupAnswer, peer: NodeId, outbox: Outbox) -> None:
        call = self._calls.get(response.number)
        if call is None:
            return
        result = Result.FromString(response.result)
        error = result.error
        if error.code < NOT_LEADER and error.code != WRONG_GROUP:
            self._leaders[call.group] = peer
            del self._calls[response.number]
            self._adapt_retry_interval(self._ticks - call.begun_at)
            if call.on_result is not None:
                call.on_result(result)
            return
        target = None
        if error.code != BUSY:
            self._leaders.pop(call.group, None)
            if error.code != UNCERTAIN and call.hops < HOPS_MAX:
                target = self._directory.at(error.leader) or self._holder(call.group, peer)
        self._send(response.number, call, target, outbox)

    def _adapt_retry_interval(self, delay_ticks: int) -> None:
        """Adjust the retry interval for requests to Raft group leaders, after a response that took
        `delay_ticks` ticks.
        """
        # Aim for twice the response time. The interval rises immediately, but falls by at most one
        # tick per response.
        wanted = max(RETRY_TICKS_MIN, 2 * delay_ticks, self._retry_ticks - 1)
        self._retry_ticks = min(wanted, self._timeout_ticks)

    # --- Incoming calls ---

    def receive(self, peer: NodeId, envelope: Envelope, outbox: Outbox) -> Proposed | None:
        """Handle a message from `peer`: either a command for a Raft group's leader (GroupCall) or
        the response to such a command (GroupAnswer).

        For a command, return a ``Proposed`` event, which the node handles like a client's request.
        For a response, return None.
        """
        message = envelope.message
        if isinstance(message, GroupAnswer):
            self._handle_response(message, peer, outbox)
            return None
        assert isinstance(message, GroupCall), "expected a GroupCall or GroupAnswer"
        self._last_number += 1
        self._served[self._last_number] = (peer, message.number)
        return Proposed(NODES, envelope.group, (self._last_number,), message.commands)

    def take_own(self) -> list[Envelope]:
        """Return the queued messages whose sender and recipient are both this node, and clear that
        queue.
        """
        own, self._own = self._own, []
        return own

    @property
    def has_pending(self) -> bool:
        """Whether any request to a group leader, or any retry timer, is pending."""
        return bool(self._calls or self._deferred_requests)

    @property
    def has_work(self) -> bool:
        """Whether messages from this node to itself are waiting for delivery."""
        return bool(self._own)

    def send_responses(self, outbox: Outbox) -> None:
        """Send a GroupAnswer message for each node-generated command whose result is in
        ``outbox.replies``, and remove those results from there. Each message goes to the node that
        sent the command.
        """
        for connection, group in [place for place in outbox.replies if place[0] == NODES]:
            reply = outbox.replies.pop((connection, group))
            for request, result in zip(reply.ids, reply.results, strict=True):
                peer, number = self._served.pop(request)
                self._deliver(peer, group, GroupAnswer(number, result), outbox)
