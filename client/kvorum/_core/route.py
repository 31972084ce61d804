"""Routes and their targets, the nodes to which they send their requests.

A target is trusted if it has served a request for the group or was reported as the leader. An
untrusted target gets only one request, the probe, until it responds. Trying a wrong node therefore
costs one rejected request, however many are queued. Without a target, the client tries the nodes in
round-robin order, one every 10 to 20 ms, and less often during a long outage.

A group's writes share a route with the reads that need the leader. Stale reads, and linearizable
reads that a follower may serve, have a separate route, on which any replica is trusted. With load
balancing (`balancing.py`), that route uses all healthy replicas instead of a single target. If no
replica is healthy, it falls back to trying one target at a time.
"""

from collections import deque
from typing import Any

from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.link import Link
from kvorum._core.node_health import NodeHealth
from kvorum._core.session import ClientSession

REDIRECTS_MAX = 3
"""The consecutive redirects that a client follows before it tries the nodes one by one."""
LOG_TIME_SECONDS = 3.0
"""How long a leader's reported log time is used to estimate its current one."""
NEVER = float("-inf")
ALL_WAITING = 1 << 30
"""The `Route.share` that sends all queued requests to one node."""


class Route:
    """The queued requests for one group, and their target. Times are in seconds, except
    log times.
    """

    __slots__ = (
        "any_replica",
        "commands",
        "commit",
        "cursor",
        "first_cursor",
        "group",
        "is_probing",
        "is_spread",
        "leader",
        "log_time",
        "log_time_delay",
        "log_time_received_at",
        "opening",
        "probe_sent_at",
        "queries",
        "redirects",
        "rejections",
        "responded_at",
        "revision",
        "search_at",
        "served_by",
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
        """The pending request that opens a session."""
        self.target: Link | None = None
        self.leader = ""
        """The address of the last node that served a request as the leader."""
        self.served_by = ""
        """The address of the last node that served any request."""
        self.trusted = False
        self.probe_sent_at = 0.0
        """When a request was last sent to the target; 0 if none was sent, or if the target has
        rejected one since.
        """
        self.targeted_at = 0.0
        """When the latest target was chosen, or 0 if the route has never had one."""
        self.responded_at = 0.0
        self.search_at = 0.0
        """The earliest time at which to choose the next target."""
        self.redirects = 0
        self.cursor = 0
        """The position in the list of nodes at which the round-robin order continues."""
        self.first_cursor = 0
        """The `cursor` after the last `reset`."""
        self.steps = 0
        """The number of nodes tried since one last served this group."""
        self.term = self.revision = self.commit = 0
        """The term, revision and commit index in the group's latest response, for the etcd API."""
        self.log_time = 0
        self.log_time_delay = 0.0
        """How much longer than usual the response that reported `log_time` took."""
        self.log_time_received_at = NEVER
        self.is_spread = False
        """Whether the reads are load balanced across the replicas."""
        self.rejections: dict[Link, NodeHealth] = {}
        """For each node that has rejected a read of this route: whether load balancing skips it."""
        self.share = ALL_WAITING
        """The limit on the requests in the next frame, with which `Balancer` divides the reads."""
        self.is_probing = False
        """Whether the next read is sent to two nodes: to a failed node, to test whether it has
        recovered, and to a healthy node, in case it has not.
        """

    def has_work(self) -> bool:
        return bool(self.commands or self.queries or self.urgent)

    def enqueue(self, call: Request) -> None:
        call.queued = True
        self._queue_of(call).append(call)

    def _queue_of(self, call: Request) -> deque[Any]:
        if not isinstance(call, CommandCall):
            return self.queries
        return self.urgent if call.urgent else self.commands

    def discard_completed(self) -> None:
        """Remove completed calls from the queues, which nothing else shortens during an outage.

        The last call stays, so that the search for a node continues.
        """
        for queue in (self.urgent, self.commands, self.queries):
            if len(queue) > 1:
                _discard_completed(queue)

    def set_target(self, link: Link, now: float, *, trusted: bool) -> None:
        self.target = link
        self.trusted = trusted or self.any_replica
        self.targeted_at = now
        self.probe_sent_at = 0.0
        self.log_time_received_at = NEVER

    def search(self, at: float) -> None:
        self.target = None
        self.trusted = False
        self.log_time_received_at = NEVER
        self.redirects = 0
        self.search_at = at

    def reset(self, addresses: tuple[str, ...]) -> None:
        """Drop the target and the queued calls, without completing them. Keep the session."""
        for queue in (self.urgent, self.commands, self.queries):
            queue.clear()
        self.opening = None
        self.rejections.clear()
        self.search(0.0)
        # With one event loop per call, a search may have time for only one node. Start at the last
        # node that worked, or after a failed search one node further, to leave a hung node behind.
        if self.steps:
            self.cursor = self.first_cursor + 1
        elif self.served_by in addresses and not self.is_spread:
            self.cursor = addresses.index(self.served_by)
        self.first_cursor = self.cursor

    def confirm(self, link: Link, now: float) -> None:
        """Record that `link` has served a request for this group."""
        self.served_by = link.address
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

    def record_log_time(self, link: Link, log_time: int, sent_at: float, now: float) -> None:
        if link is self.target:
            self.log_time, self.log_time_received_at = log_time, now
            self.log_time_delay = now - sent_at - link.round_trip

    def log_time_at(self, now: float) -> int | None:
        """Estimate the leader's log time at `now`, or return None without a recent report from the
        target. A previous leader's report is useless, because a new leader continues the log time
        from the timestamp of the last entry.
        """
        elapsed = now - self.log_time_received_at
        return self.log_time + int(elapsed * 1000) if elapsed < LOG_TIME_SECONDS else None

    def requeue(self, calls: list[Request]) -> None:
        for call in reversed(calls):
            if not call.queued:
                call.queued = True
                self._queue_of(call).appendleft(call)

    def silent(self, now: float, wait_timeout: float) -> bool:
        return now - max(self.targeted_at, self.responded_at) > wait_timeout

    def is_ignored(self, now: float, wait_timeout: float) -> bool:
        """Return whether the target has served nothing since a request `wait_timeout` seconds ago.

        Abandoned requests count too, because every call may have a shorter timeout.
        """
        since = max(self.targeted_at, self.responded_at)
        if self.target is None or self.probe_sent_at < since or not self.silent(now, wait_timeout):
            return False
        calls = self.target.in_flight.values()
        return any(
            call.route is self and since <= call.sent_at < now - wait_timeout for call in calls
        )


def _discard_completed(queue: deque[Any]) -> None:
    *earlier, last = queue
    queue.clear()
    for call in earlier:
        if call.promise.done():
            call.queued = False
        else:
            queue.append(call)
    queue.append(last)


def requeue(calls: list[Request]) -> None:
    routes: dict[Route, list[Request]] = {}
    for call in calls:
        routes.setdefault(call.route, []).append(call)
    for route, route_calls in routes.items():
        route.requeue(route_calls)
