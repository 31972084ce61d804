"""The route to one group: its queued calls and the link that they are sent to.

A route sends to its target. A target is trusted if it has responded for the group or was reported
as the leader. An untrusted target gets a single call, the probe, until it responds, so a leader
search costs one rejected request per step however many calls wait. Without a target, the route
tries candidates in round-robin order every 10 to 20 ms, and less often during a long outage.

A group's commands and linearizable queries share a route, because both need the leader. Stale reads
have a separate route on which any replica is trusted. That route may be spread over all replicas
(see `balancing`); it then has a target only while no replica is healthy.
"""

from collections import deque
from typing import Any

from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.link import Link
from kvorum._core.node_health import NodeHealth
from kvorum._core.session import ClientSession

REDIRECTS_MAX = 3
"""The number of consecutive leader hints to follow before searching."""
LOG_TIME_SECONDS = 3.0
"""How long a reported log time may be extrapolated."""
NEVER = float("-inf")
ALL_WAITING = 1 << 30
"""The share that includes all queued requests."""


class Route:
    """The client's queue of requests for one Raft group, and the node to send them to. Times are in
    seconds.
    """

    __slots__ = (
        "any_replica",
        "commands",
        "cursor",
        "group",
        "is_probing",
        "is_spread",
        "leader",
        "log_time",
        "log_time_received_at",
        "opening",
        "probe_sent_at",
        "queries",
        "redirects",
        "rejections",
        "responded_at",
        "revision",
        "search_at",
        "session",
        "share",
        "steps",
        "target",
        "targeted_at",
        "term",
        "trusted",
        "urgent",
    )

    def __init__(self, group: int, *, any_replica: bool) -> None:
        self.group = group
        self.any_replica = any_replica
        self.urgent: deque[CommandCall] = deque()
        self.commands: deque[CommandCall] = deque()
        self.queries: deque[QueryCall] = deque()
        self.session: ClientSession | None = None
        self.opening: CommandCall | None = None
        self.target: Link | None = None
        self.leader = ""
        """The address of the last node that served a request as the leader."""
        self.trusted = False
        self.probe_sent_at = 0.0
        self.targeted_at = 0.0
        self.responded_at = 0.0
        self.search_at = 0.0
        self.redirects = 0
        self.cursor = 0
        self.steps = 0
        """The number of endpoints tried since the group last responded."""
        self.term = self.revision = 0
        """The group's consensus term and revision, according to its latest response."""
        self.log_time = 0
        self.log_time_received_at = NEVER
        self.is_spread = False
        self.rejections: dict[Link, NodeHealth] = {}
        """For a spread route: the health of the nodes that rejected requests for this group."""
        self.share = ALL_WAITING
        """The number of requests to send to the next node."""
        self.is_probing = False
        """Whether the next request is a probe, which is also sent to another node."""

    def has_work(self) -> bool:
        """Return whether any call is queued."""
        return bool(self.commands or self.queries or self.urgent)

    def enqueue(self, call: Request) -> None:
        """Append `call` to the send queue for its kind: reads, high-priority writes (such as lease
        renewals) or other writes.
        """
        call.queued = True
        self._queue_of(call).append(call)

    def _queue_of(self, call: Request) -> deque[Any]:
        if not isinstance(call, CommandCall):
            return self.queries
        return self.urgent if call.urgent else self.commands

    def set_target(self, link: Link, now: float, *, trusted: bool) -> None:
        """Send this group's requests on the connection `link` from now on."""
        self.target = link
        self.trusted = trusted or self.any_replica
        self.targeted_at = now
        self.probe_sent_at = 0.0
        self.log_time_received_at = NEVER

    def search(self, at: float) -> None:
        """Forget which node this group's requests are sent to, so that the client searches for the
        group's leader again. The search starts no earlier than the event loop time `at`.
        """
        self.target = None
        self.trusted = False
        self.log_time_received_at = NEVER
        self.redirects = 0
        self.search_at = at

    def reset(self) -> None:
        """Empty this Raft group's request queue, and forget which node to send requests to.

        The removed requests get no result or error from this method. The client session, which
        deduplicates retried commands, stays valid.
        """
        for queue in (self.urgent, self.commands, self.queries):
            queue.clear()
        self.opening = None
        self.rejections.clear()
        self.search(0.0)

    def confirm(self, link: Link, now: float) -> None:
        """Record that the node on the connection `link` has served a request for this Raft group,
        so that the client can choose that node for later requests.
        """
        if self.is_spread:
            link.health.restore(now)
            if link in self.rejections:
                self.rejections[link].restore(now)
            self.steps = 0
        elif link is self.target:
            self.trusted = True
            self.responded_at = now
            self.redirects = self.steps = 0
        elif self.target is None or not self.trusted:
            # No other node is known to serve this group, so switch to the one that just did.
            self.set_target(link, now, trusted=True)
            self.responded_at = now
            self.steps = 0

    def record_log_time(self, link: Link, log_time: int, now: float) -> None:
        """Store `log_time`, a timestamp in milliseconds from the Raft leader, so that the client
        can estimate the leader's clock later.

        `link` is the connection on which the timestamp arrived. Timestamps from any node other than
        the presumed leader are ignored.
        """
        if link is self.target:
            self.log_time, self.log_time_received_at = log_time, now

    def log_time_at(self, now: float) -> int | None:
        """Estimate the Raft leader's clock, in milliseconds, at the local time `now`.

        Return None if the leader has not reported its clock recently. A report from a previous
        leader cannot be used, because a new leader restarts the clock from the timestamp of the
        last log entry.
        """
        elapsed = now - self.log_time_received_at
        return self.log_time + int(elapsed * 1000) if elapsed < LOG_TIME_SECONDS else None

    def requeue(self, calls: list[Request]) -> None:
        """Put the requests `calls` back at the front of their send queues, keeping their order."""
        for call in reversed(calls):
            if not call.queued:
                call.queued = True
                self._queue_of(call).appendleft(call)

    def silent(self, now: float, wait_timeout: float) -> bool:
        """Return whether the node chosen for this Raft group's requests has sent no response in the
        last `wait_timeout` seconds.
        """
        return now - max(self.targeted_at, self.responded_at) > wait_timeout


def requeue(calls: list[Request]) -> None:
    """Put calls back at the front of their groups' request queues."""
    routes: dict[Route, list[Request]] = {}
    for call in calls:
        routes.setdefault(call.route, []).append(call)
    for route, its_calls in routes.items():
        route.requeue(its_calls)
