"""Commands of this node for the leader of any group, wherever that is, and their answers.

Groups need each other: the catalog wants to know what their members are, and a transaction has to
end in all of them. Such a command is a request like a client's. It goes to the node that is
believed to lead, is admitted there or refused with a hint, and is answered when its entry has been
applied. To itself a node sends as to others, one turn later.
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
"""Nodes that one call asks."""

RETRY_TICKS_MIN = 20
"""The shortest interval at which a deferred request is repeated. Where responses are slow, the
interval is twice their latest delay."""

CALL_TIMEOUT_TICKS = 120
"""How long a response is accepted. This is longer than the retry interval, because a call that
crosses a slow network and waits for a commit takes four one-way delays."""

CONCLUSIONS_MAX = 1024
"""Unapplied commands of one kind that the deferred requests of one group may propose."""

Conclude = Callable[[Result], None]


@dataclass(slots=True)
class GroupRequest:
    """A command on its way."""

    group: GroupId
    commands: bytes
    conclude: Conclude | None
    begun_at: int
    """Tick."""
    deferred: bytes = b""
    """Its name, if it is one."""
    hops: int = 0
    is_overdue: bool = False


class GroupRequests:
    """The calls of one Host, in both directions; ``peers`` is the Host's own set.

    All calls are idempotent, and nobody relies on a single one: whoever wants the effect asks again
    until it sees it. So a call that meets no leader follows a few hints and is let go then, and one
    that meets a leader with too much to do at once.
    """

    def __init__(
        self,
        *,
        identity: NodeId,
        directory: ClusterView,
        peers: Collection[NodeId],
        activate: Callable[["Replica"], object],
    ) -> None:
        """``activate`` makes a replica take part in the turn."""
        self._activate = activate
        self._identity = identity
        self._directory = directory
        self._peers = peers
        self._ticks = 0
        self._last_number = 0
        self._calls: dict[int, GroupRequest] = {}
        self._leaders: dict[GroupId, NodeId] = {}
        """Who led a group when it was asked last."""
        self._served: dict[int, tuple[NodeId, int]] = {}
        """Whose calls are being answered here: node and its number, by ours."""
        self._own: list[Envelope] = []
        self._deferred_requests: dict[bytes, int] = {}
        """The tick at which each may be repeated."""
        self._retry_ticks = RETRY_TICKS_MIN

    def tick(self) -> None:
        """Forgets what was not answered: whoever wants it asks again."""
        self._ticks += 1
        for number, call in list(self._calls.items()):
            age = self._ticks - call.begun_at
            if age < self._retry_ticks:
                break  # calls are ordered by age
            if not call.is_overdue:
                call.is_overdue = True
                self._leaders.pop(call.group, None)
            if age >= CALL_TIMEOUT_TICKS:
                del self._calls[number]
        for name in [name for name, at in self._deferred_requests.items() if at <= self._ticks]:
            del self._deferred_requests[name]

    # --- Asking ---

    def ask(
        self,
        group: GroupId,
        command: Submission,
        outbox: Outbox,
        conclude: Conclude | None = None,
        deferred: bytes = b"",
    ) -> None:
        """Sends a command to the leader of a group; ``conclude`` gets its answer, if any comes."""
        self._last_number += 1
        commands = CommandBatch(submissions=[command]).SerializeToString()
        call = self._calls[self._last_number] = GroupRequest(
            group, commands, conclude, self._ticks, deferred
        )
        self._send(self._last_number, call, self._leader_of(group), outbox)

    def run_deferred_requests(self, replica: "Replica", outbox: Outbox) -> None:
        """Begins what the group of this leader wants of others.

        Its state machine says what that is (``StateMachine.deferred_requests``). Each is a call,
        and its answer says what to propose at home, where it waits for room in the log. What has
        been done is wanted no more. The rest is asked again, at the next tick if the call was let
        go, and after a few if nobody has answered: somebody may be waiting for a lock.
        """

        under_way, conclusions = self._deferred_requests, replica.requests.conclusions
        retry_at = self._ticks + self._retry_ticks
        if conclusions:
            under_way.update(dict.fromkeys(conclusions, retry_at))
        # A client learns of its lock only when the entry is committed: count its silence from then.
        log_time = replica.log_time - replica.commit_delay_ms
        wanted = replica.machine.deferred_requests(log_time, under_way, self._directory.level)
        if not wanted:
            return

        def conclude(deferred: DeferredRequest, result: Result) -> None:
            command = deferred.conclude(result)
            if command is not None and replica.is_leader:
                replica.requests.conclude(
                    deferred.name, command, CONCLUSIONS_MAX, is_urgent=deferred.is_urgent
                )
                if deferred.is_urgent:
                    self._activate(replica)

        for deferred in wanted:
            under_way[deferred.name] = retry_at
            self.ask(
                deferred.group,
                deferred.question,
                outbox,
                partial(conclude, deferred),
                deferred.name,
            )

    def _leader_of(self, group: GroupId) -> NodeId | None:
        """Whom to ask first: who leads as far as is known, else anybody who holds the group."""
        leader = self._directory.leader_of(group) or self._leaders.get(group)
        return leader or self._holder(group, self._identity)

    def _holder(self, group: GroupId, tried: NodeId) -> NodeId | None:
        """Somebody else who holds a group and can be reached, another one each time."""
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

    def _answered(self, answer: GroupAnswer, peer: NodeId, outbox: Outbox) -> None:
        call = self._calls.get(answer.number)
        if call is None:
            return
        result = Result.FromString(answer.result)
        error = result.error
        if error.code < NOT_LEADER and error.code != WRONG_GROUP:
            self._leaders[call.group] = peer
            del self._calls[answer.number]
            self._adapt_retry_interval(self._ticks - call.begun_at)
            if call.conclude is not None:
                call.conclude(result)
            return
        target = None
        if error.code != BUSY:
            self._leaders.pop(call.group, None)
            if error.code != UNCERTAIN and call.hops < HOPS_MAX:
                target = self._directory.at(error.leader) or self._holder(call.group, peer)
        self._send(answer.number, call, target, outbox)

    def _adapt_retry_interval(self, delay_ticks: int) -> None:
        """Follow a slow response immediately, and fast responses one tick at a time."""
        wanted = max(RETRY_TICKS_MIN, 2 * delay_ticks, self._retry_ticks - 1)
        self._retry_ticks = min(wanted, CALL_TIMEOUT_TICKS)

    # --- Being asked ---

    def receive(self, peer: NodeId, envelope: Envelope, outbox: Outbox) -> Proposed | None:
        """Takes in what a node sends; the request that it makes, if it asks for something."""
        message = envelope.message
        if isinstance(message, GroupAnswer):
            self._answered(message, peer, outbox)
            return None
        assert isinstance(message, GroupCall), "calls and answers only"
        self._last_number += 1
        self._served[self._last_number] = (peer, message.number)
        return Proposed(NODES, envelope.group, (self._last_number,), message.commands)

    def take_own(self) -> list[Envelope]:
        """What this node has sent to itself in the turn before."""
        own, self._own = self._own, []
        return own

    @property
    def are_under_way(self) -> bool:
        """Whether ticks count for anything: calls and deferred requests have their time."""
        return bool(self._calls or self._deferred_requests)

    @property
    def has_work(self) -> bool:
        """Whether the next turn should come at once."""
        return bool(self._own)

    def answer(self, outbox: Outbox) -> None:
        """Sends this turn's answers to the nodes that have asked."""
        for connection, group in [place for place in outbox.replies if place[0] == NODES]:
            reply = outbox.replies.pop((connection, group))
            for request, result in zip(reply.ids, reply.results, strict=True):
                peer, number = self._served.pop(request)
                self._deliver(peer, group, GroupAnswer(number, result), outbox)
