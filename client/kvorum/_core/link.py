"""The state of the client's connection to one node.

The state FOREIGN is final and means that the node belongs to another cluster.

If the responses on a READY link are overdue, the link's `suspect` flag is set, because the node may
be stopped or the network may be down. The flag stays set until the node sends a message or the
connection is closed. The response to a ping does not clear the flag, because a node whose disk
hangs still responds to pings.
"""

import enum
from collections.abc import Container, Iterable

from kvorum._core.call import CommandCall, Request
from kvorum._core.node_health import NodeHealth
from kvorum_proto.runtime.backoff import backoff

RETRY_MIN, RETRY_MAX = 0.010, 1.0
"""The bounds of the reconnect delay, in seconds."""
SILENCE_SECONDS = 0.5
"""The seconds without a response after which the client suspects a node and tries another.

It equals the shortest default election timeout. Trying earlier would be useless, because a failed
leader would not have been replaced yet.
"""
WAITING_SILENCE_SECONDS = 4.0
"""The same for a query that waits in the leader, about which the node reports every 2 seconds."""
ROUND_TRIP_SECONDS_MAX = 1.0
PING_SECONDS = 2.0
"""How long a suspect node may be silent before the client pings it. If the node responds, the
connection stays open. Closing it would lose the responses to slow writes.
"""
DEAD_STREAM_SECONDS = 3.0
"""How long a suspect node may be silent before the client reconnects. A connection can break
without an error, for example after a fork.
"""
DEAD_STREAM_SECONDS_MAX = 24.0
"""`DEAD_STREAM_SECONDS` doubles up to this limit while new connections are silent too, because an
overloaded node also responds to pings late.
"""
AVOID_SUSPECT_SECONDS = 1.0
"""How long other nodes are preferred to one that has stopped responding."""


def retry_delay(attempts: int, jitter: float) -> float:
    """Return the delay before a retry. `jitter` is a random number from 0 to 1.

    >>> retry_delay(1, 1.0), retry_delay(3, 0.5), retry_delay(40, 1.0)
    (0.02, 0.04, 1.0)
    """
    return backoff(attempts, RETRY_MIN, RETRY_MAX) * jitter


class LinkState(enum.Enum):
    IDLE = enum.auto()
    OPENING = enum.auto()
    READY = enum.auto()
    FOREIGN = enum.auto()


class Link:
    """The connection to one node. Requests can be in flight only while it is READY."""

    __slots__ = (
        "address",
        "avoided_until",
        "changed_at",
        "checked_after",
        "clock_offset",
        "congested",
        "dead_seconds",
        "failures",
        "health",
        "in_flight",
        "is_pinged",
        "last_id",
        "reason",
        "received_at",
        "retry_at",
        "revisions_min",
        "round_trip",
        "silent_since",
        "state",
        "suspect",
        "unwanted",
        "waiting",
    )

    def __init__(self, address: str) -> None:
        self.address = address
        self.state = LinkState.IDLE
        self.changed_at = 0.0
        """When the link last became IDLE, OPENING or READY."""
        self.retry_at = 0.0
        self.failures = 0
        """The number of connections that have ended or failed to open since the link last became
        READY.
        """
        self.received_at = self.silent_since = 0.0
        """When the node last sent a message, and the time from which `dead_seconds` is counted."""
        self.dead_seconds = DEAD_STREAM_SECONDS
        """How long the link may be suspect and silent before it is closed."""
        self.is_pinged = False
        """Whether a ping awaits its response."""
        self.round_trip = 0.0
        """An estimate of the network round trip: the shortest response time on this connection, in
        seconds. The client waits this much longer before it considers the node unresponsive.
        """
        self.clock_offset: float | None = None
        """The node's clock minus the client's, or None if the node does not report its clock."""
        self.health = NodeHealth()
        self.suspect = False
        self.avoided_until = 0.0
        self.congested = False
        """Whether so many bytes are unsent that further requests must wait."""
        self.reason = ""
        """The node's last failure or rejection, for error messages."""
        self.unwanted = False
        """Whether the client's I/O layer should close this connection."""
        self.last_id = 0
        self.revisions_min: dict[int, int] = {}
        self.checked_after = 0
        """Requests with higher ids must see `revisions_min`, by group (see `rollbacks.py`)."""
        self.in_flight: dict[int, Request] = {}
        self.waiting: dict[int, Request] = {}
        """The queries that wait in the node for a job or a lock. They are not in `in_flight`."""

    def __repr__(self) -> str:
        return f"<Link {self.address} {self.state.name}>"

    def dialable(self, now: float) -> bool:
        return self.state is LinkState.IDLE and self.retry_at <= now

    def record_clock(self, clock: float, now: float) -> None:
        """Record the node's `clock` in a frame that has just arrived.

        The frame's delay makes the offset too small, so a write can only expire early. The node's
        rejection then corrects the offset for the retry.
        """
        self.clock_offset = clock - now if clock else None

    def mark_suspect(self, now: float) -> None:
        """Record that the node's responses are overdue, and prefer other nodes for a while."""
        assert self.state is LinkState.READY, f"{self!r} is not ready"
        # A connection that has worked for a long time resets the doubling of `dead_seconds`.
        if self.received_at - self.changed_at > DEAD_STREAM_SECONDS_MAX:
            self.dead_seconds = DEAD_STREAM_SECONDS
        if not self.suspect:
            # Do not count the time for which the connection was idle. Otherwise one slow response
            # would make the client reconnect, which adds a TLS handshake to a busy node.
            self.silent_since = max(self.received_at, now - SILENCE_SECONDS)
        self.suspect = True
        self.avoided_until = now + AVOID_SUSPECT_SECONDS
        self.health.eject(now)

    def is_silent(self, now: float) -> bool:
        """Return whether nothing has arrived since a request `SILENCE_SECONDS` ago, which may have
        been abandoned.
        """
        if now - self.received_at > SILENCE_SECONDS:
            for call in self.in_flight.values():  # oldest first
                if call.sent_at >= self.received_at:
                    return now - call.sent_at > SILENCE_SECONDS
        return False

    def is_avoided(self, now: float) -> bool:
        return self.suspect and now < self.avoided_until

    def needs_ping(self, now: float) -> bool:
        return self.suspect and not self.is_pinged and now - self.silent_since > PING_SECONDS

    def ping_answered(self, now: float) -> None:
        self.is_pinged = False
        self.silent_since = now

    def is_dead(self, now: float) -> bool:
        """Return whether to close this silent connection. It stays open while a write that cannot
        be resent awaits its response.
        """
        return (
            self.suspect
            and now - self.silent_since > self.dead_seconds
            and all(call.repeatable or call.promise.done() for call in self.in_flight.values())
        )

    def overload_delay(self, now: float) -> float:
        """Return the seconds by which to delay retries because this connection opens slowly."""
        if self.state is not LinkState.OPENING:
            return 0.0
        return min(max(0.0, now - self.changed_at - SILENCE_SECONDS) / 2, RETRY_MAX)

    def become_opening(self, now: float) -> None:
        assert self.dialable(now), f"{self!r} must not be dialled now"
        self.state = LinkState.OPENING
        self.changed_at = now

    def become_ready(self, now: float) -> None:
        """Record that the node's hello has arrived."""
        assert self.state is LinkState.OPENING, f"{self!r} was not being opened"
        assert not self.in_flight, "no request is sent before the hello"
        self.state = LinkState.READY
        self.round_trip = min(now - self.changed_at, ROUND_TRIP_SECONDS_MAX)
        self.changed_at = self.received_at = now
        self.failures = 0
        self.suspect = False
        self.reason = ""

    def become_foreign(self, reason: str) -> None:
        assert self.state is LinkState.OPENING, "only a hello identifies the cluster"
        self.state = LinkState.FOREIGN
        self.reason = reason

    def become_idle(self, reason: str, now: float, jitter: float) -> list[Request]:
        """Record that the connection has ended or failed to open, and set the time to reconnect.
        Return the calls that were in flight, oldest first.
        """
        assert self.state in (LinkState.OPENING, LinkState.READY), f"{self!r} had no stream"
        delay = retry_delay(self.failures, jitter)
        self.retry_at = now + max(delay, self.overload_delay(now) * jitter)
        if self.suspect:
            self.dead_seconds = min(2 * self.dead_seconds, DEAD_STREAM_SECONDS_MAX)
        self.state = LinkState.IDLE
        self.changed_at = now
        self.failures += 1
        self.health.eject(now)
        self.suspect = self.unwanted = self.is_pinged = False
        self.reason = reason
        lost = [*self.waiting.values(), *self.in_flight.values()]
        self.in_flight, self.waiting = {}, {}
        return lost

    def end_waits(self, calls: Container[Request]) -> None:
        """Treat the waiting queries among `calls` as requests whose response is due."""
        for number, call in list(self.waiting.items()):
            if call in calls:
                self.in_flight[number] = self.waiting.pop(number)

    def disown(self, call: CommandCall) -> None:
        """Discard any later response to `call` on this connection."""
        for number, carried in self.in_flight.items():
            if carried is call:
                self.in_flight[number] = call.settled_copy()

    def describe(self) -> str:
        """Return a phrase for error messages, such as "10.0.0.7:7400 does not answer"."""
        return f"{self.address} {self.condition()}"

    def condition(self) -> str:
        """Return the part of `describe` that follows the address."""
        match self.state:
            case LinkState.READY if self.suspect:
                return "does not answer"
            case LinkState.READY:
                return self.reason or "connected"
            case LinkState.OPENING:
                return self.reason or "has not answered yet"
            case LinkState.IDLE | LinkState.FOREIGN:
                return self.reason or "was not tried"


def shortest_overload_delay(links: Iterable[Link], now: float) -> float:
    opening = [link for link in links if link.state is LinkState.OPENING]
    return min((link.overload_delay(now) for link in opening), default=0.0)
