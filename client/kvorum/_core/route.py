"""The way to one group: what waits for it, and which link we believe leads there.

A route with a *target* sends to it. A *trusted* target gets everything: it has answered for the
group, or a node named it as the leader. An untrusted one gets a single call, the *probe*, until
it answers; so the search for a new leader costs one refused request a step, however many calls
wait. Without a target the route searches: one candidate after the other, round robin, every 10 to
20 ms.

Commands and linearizable queries of a group share a route, since both need its leader. Queries that
allow staleness have a route of their own, on which any replica is trusted. Such a route may be
*spread* over all of them (``balancing``): then it has a target only while none is well.
"""

from collections import deque
from typing import Any

from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.link import Link
from kvorum._core.node_health import NodeHealth
from kvorum._core.session import ClientSession

REDIRECTS_MAX = 3
"""Leader hints followed in a row before the route searches by itself."""
LOG_TIME_SECONDS = 3.0
"""How long the log time that a leader has told is reckoned on from."""
NEVER = float("-inf")
ALL_WAITING = 1 << 30
"""The share of a node that gets all that waits."""


class Route:
    """Queues and aim of one group. Times are seconds."""

    __slots__ = (
        "aimed_at",
        "answered_at",
        "any_replica",
        "commands",
        "cursor",
        "group",
        "is_probing",
        "is_spread",
        "log_time",
        "opening",
        "probe_sent_at",
        "queries",
        "redirects",
        "refusals",
        "search_at",
        "session",
        "share",
        "steps",
        "target",
        "told_at",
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
        self.trusted = False
        self.probe_sent_at = 0.0
        self.aimed_at = 0.0
        self.answered_at = 0.0
        self.search_at = 0.0
        self.redirects = 0
        self.cursor = 0
        self.steps = 0
        """How many endpoints were asked in vain since somebody answered for the group."""
        self.log_time = 0
        self.told_at = NEVER
        self.is_spread = False
        self.refusals: dict[Link, NodeHealth] = {}
        """Of a spread route: how the nodes stand that would not serve this group."""
        self.share = ALL_WAITING
        """How many requests go to the next node."""
        self.is_probing = False
        """The next request is a probe: another node gets it, too."""

    def has_work(self) -> bool:
        """Whether anything waits to be sent."""
        return bool(self.commands or self.queries or self.urgent)

    def enqueue(self, call: Request) -> None:
        """Puts a call behind those of its kind."""
        call.queued = True
        self._queue_of(call).append(call)

    def _queue_of(self, call: Request) -> deque[Any]:
        if not isinstance(call, CommandCall):
            return self.queries
        return self.urgent if call.urgent else self.commands

    def aim(self, link: Link, now: float, *, trusted: bool) -> None:
        """Sends to this link from now on."""
        self.target = link
        self.trusted = trusted or self.any_replica
        self.aimed_at = now
        self.probe_sent_at = 0.0
        self.told_at = NEVER

    def search(self, at: float) -> None:
        """Nobody to send to: look for somebody, not before then."""
        self.target = None
        self.trusted = False
        self.told_at = NEVER
        self.redirects = 0
        self.search_at = at

    def reset(self) -> None:
        """Whoever waits in it, and whomever it aims at, is gone. Its session stays."""
        for queue in (self.urgent, self.commands, self.queries):
            queue.clear()
        self.opening = None
        self.refusals.clear()
        self.search(0.0)

    def confirm(self, link: Link, now: float) -> None:
        """A link has answered for the group."""
        if self.is_spread:
            link.health.restore(now)
            if link in self.refusals:
                self.refusals[link].restore(now)
            self.steps = 0
        elif link is self.target:
            self.trusted = True
            self.answered_at = now
            self.redirects = self.steps = 0
        elif self.target is None or not self.trusted:
            self.aim(link, now, trusted=True)
            self.answered_at = now
            self.steps = 0

    def tell_time(self, link: Link, log_time: int, now: float) -> None:
        """A link has said what the log time of the group is, milliseconds."""
        if link is self.target:
            self.log_time, self.told_at = log_time, now

    def log_time_at(self, now: float) -> int | None:
        """About what the log time is now; None when the present leader has not told it lately.

        Another leader may be behind the one before, since it goes on from the last entry.
        """
        elapsed = now - self.told_at
        return self.log_time + int(elapsed * 1000) if elapsed < LOG_TIME_SECONDS else None

    def requeue(self, calls: list[Request]) -> None:
        """Puts calls in front of their queues, keeping their order."""
        for call in reversed(calls):
            if not call.queued:
                call.queued = True
                self._queue_of(call).appendleft(call)

    def silent(self, now: float, wait_timeout: float) -> bool:
        """Whether the target has said nothing for this long. The caller knows that it owes
        answers.
        """
        return now - max(self.aimed_at, self.answered_at) > wait_timeout


def requeue(calls: list[Request]) -> None:
    """Puts calls in front of the queues of their routes."""
    routes: dict[Route, list[Request]] = {}
    for call in calls:
        routes.setdefault(call.route, []).append(call)
    for route, its_calls in routes.items():
        route.requeue(its_calls)
