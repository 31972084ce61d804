"""The client's list of nodes, and its search for the leader of a Raft group.

The client learns who leads a group from three sources, the most reliable first:

1. A response from the leader itself.
2. A hint: the leader's address in another node's rejection.
3. The partition table that a node sends when a connection opens.

The last two may be outdated. The search therefore skips hints to nodes that are down or
unresponsive, and follows only a few hints in a row. It then tries the nodes that have a replica of
the group, one by one. After `LOST_STEPS` attempts it tries all nodes, because the partition table
may be wrong.
"""

from collections.abc import Callable, Sequence

from kvorum._core.link import Link, LinkState, shortest_overload_delay
from kvorum._core.node_health import NodeHealth
from kvorum._core.resolution import Resolution
from kvorum._core.route import REDIRECTS_MAX, Route
from kvorum_proto.command_pb2 import WRONG_GROUP, Error
from kvorum_proto.kv_pb2 import ServerHello
from kvorum_proto.levels import RELAY_LEVEL
from kvorum_proto.net.endpoints import Answer, DnsName, Endpoint
from kvorum_proto.wire.relay import LEVEL_TOO_LOW

REPLACED = (
    "the cluster was restored or recreated after this client connected, so its revisions, leases "
    "and locks may be invalid: restart the application or create a new client"
)
SEARCH_SECONDS = 0.010
"""The delay between steps of a leader search. Jitter adds up to the same amount."""
FAST_STEPS = 200
"""The number of attempts to find a group's leader before the client starts to back off.

These attempts take about three seconds, which covers several elections with the default timeouts.
"""
SEARCH_GROWTH, SEARCH_SECONDS_MAX = 1.1, 0.2
"""The backoff between attempts to find a group's leader: the factor by which the delay grows with
each attempt, and the longest delay in seconds.
"""
LOST_STEPS = 24
"""The number of failed attempts to find a group's leader after which the client also tries nodes
that are not known to have a replica of the group.
"""
PROBE_SECONDS = 0.250
"""The seconds that a search for a group's leader waits for one node to connect or respond, before
it tries the next node.
"""


def search_delay(steps: int) -> float:
    """Return the seconds to wait, without jitter, before a search for a leader tries the next node.
    `steps` is the number of nodes tried since the last successful response.

    >>> search_delay(FAST_STEPS), search_delay(1_000_000)
    (0.01, 0.2)
    """
    slow_steps = min(max(0, steps - FAST_STEPS), 100)  # a larger exponent could overflow
    return min(SEARCH_SECONDS * SEARCH_GROWTH**slow_steps, SEARCH_SECONDS_MAX)


class Directory:
    """The client's connections to all known nodes, in order of discovery. It also tracks the
    replicas and the leader of each group.
    """

    def __init__(self, endpoints: Sequence[Endpoint], jitter: Callable[[], float]) -> None:
        assert endpoints, "a client needs an endpoint"
        self._given = frozenset(one for one in endpoints if isinstance(one, str))
        self._links = {one: Link(one) for one in endpoints if isinstance(one, str)}
        self.names = Resolution([one for one in endpoints if isinstance(one, DnsName)], jitter)
        self._priorities: dict[str, int] = {}
        """The DNS priority of each resolved address."""
        self.members: set[str] = set()
        self._may_forget = False
        """Whether `forget` needs to check for obsolete node addresses. Set when the client receives
        a new member list or DNS result.
        """
        self._jitter = jitter
        self._leaders: dict[int, str] = {}
        self.named_at: dict[str, float] = {}
        """By address: when a redirect last named the member as a leader."""
        self._holders: dict[int, tuple[str, ...]] = {}
        self.level = 0
        """The cluster's feature level: a version number that determines which features are enabled.
        If nodes report different levels, this is the highest one.
        """
        self._catalog_index = -1

    # --- Cluster information ---

    def learn(self, hello: ServerHello) -> dict[int, str]:
        """Record the cluster layout from a node's handshake: node addresses, replicas and leaders.
        Return the leader's address for each group that has one in the handshake.
        """
        self.level = max(self.level, hello.level)
        table = hello.table
        if table.catalog_index > self._catalog_index:
            self._catalog_index = table.catalog_index
            self._holders = {part.group: tuple(part.replicas) for part in table.partitions}
            self.members, self._may_forget = set(), True
        if table.catalog_index == self._catalog_index:
            self.members.update(hello.addresses)
            for address in hello.addresses:
                self.link(address)
        named = {part.group: part.leader for part in table.partitions if part.leader}
        self._leaders.update(named)
        return named

    def looked_up(self, name: DnsName, answer: Answer, now: float) -> None:
        """Record `answer`, the result of the DNS lookup of `name`. Add the resolved addresses to
        the known endpoints.
        """
        self.names.answered(name, answer, now)
        self._priorities = self.names.priorities()
        for address in self._priorities:
            self.link(address)
        self._may_forget = True

    def reset(self) -> None:
        """Discard all connections, but keep the node addresses, and restart the DNS lookups.

        The client calls this after its event loop was closed, because the old connections are then
        unusable.
        """
        for link in self._links.values():
            link.state, link.in_flight = LinkState.IDLE, {}
        self._links = {address: Link(address) for address in self._links}
        self.names.reset()

    def end_dead_streams(self, now: float) -> None:
        """Close connections that have pending requests but have received nothing for too long."""
        for link in self._links.values():
            link.unwanted |= link.is_dead(now)

    def forget(self) -> list[Link]:
        """Remove and return the connections whose addresses are obsolete.

        An address is obsolete if it is not configured, not a member's address and not listed in
        DNS. A connection is kept while it is opening or has requests in flight. The caller must
        remove the returned connections from its request queues (`Route` objects).
        """
        if not self._may_forget:
            return []
        named = self._given | self.members | self._priorities.keys()
        unnamed = [link for address, link in self._links.items() if address not in named]
        idle = [one for one in unnamed if not one.in_flight and one.state is not LinkState.OPENING]
        for link in idle:
            link.unwanted = link.state is LinkState.READY
            del self._links[link.address]
            self.named_at.pop(link.address, None)
        self._may_forget = len(idle) < len(unnamed)
        return idle

    @staticmethod
    def identity_mismatch(link: Link, hello: ServerHello) -> str | None:
        """Return an error message if the connection `link` reached the wrong node, otherwise None.

        `hello` is the handshake of the node that answered. For example, the client dials the
        address of n1, but n2 answers because a DNS record is outdated or n1 has moved. The caller
        must then close the connection, or the client would never reach n1.
        """
        if hello.address in ("", link.address) or link.address not in hello.addresses:
            return None
        return f"currently leads to {hello.name}, which is not the expected node"

    def leader_of(self, group: int) -> str:
        """Return the address of the leader of `group`. If it is unknown, return the first node
        known to have a replica, or "" if there is none.
        """
        return self._leaders.get(group) or next(iter(self.holders_of(group)), "")

    def holders_of(self, group: int) -> tuple[str, ...]:
        """Return the addresses of the nodes known to have a replica of `group`. The node that
        should normally be the leader comes first.
        """
        return self._holders.get(group, ())

    def was_named_leader(self, address: str) -> bool:
        return address in self.named_at or address in self._leaders.values()

    def replica_sets(self, address: str) -> list[tuple[str, ...]]:
        """Return `holders_of` for each group that has a replica at `address`."""
        return [holders for holders in self._holders.values() if address in holders]

    def may_hold(self, group: int, address: str) -> bool:
        """Return whether the node at `address` may have a replica of `group`; True if unknown."""
        holders = self.holders_of(group)
        return not holders or address in holders

    def replicas(self, group: int) -> list[Link]:
        """Return the connections to the nodes that have a replica of `group`. If those nodes are
        unknown, return the connections to all nodes.
        """
        # Two members can have the same address, if a node has taken over that of a dead one.
        holders = dict.fromkeys(self.holders_of(group))
        return [self.link(address) for address in holders] or list(self._links.values())

    def nearest(self, links: list[Link]) -> list[Link]:
        """Return the connections in `links` that have the best (lowest) DNS SRV priority.
        Connections without an SRV priority are always included.
        """
        priorities = self._priorities
        if not priorities:
            return links
        lowest = min((priorities.get(link.address, 1 << 16) for link in links), default=0)
        return [link for link in links if priorities.get(link.address, lowest) <= lowest]

    def addresses(self) -> tuple[str, ...]:
        return tuple(self._links)

    def endpoints(self) -> list[str]:
        """Return the addresses that were configured or resolved through DNS."""
        return [one for one in self._links if one in self._given or one in self._priorities]

    def link(self, address: str) -> Link:
        """Return the connection object for the node at `address`, creating it if necessary."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address)
        return link

    @property
    def is_reachable(self) -> bool:
        """Whether the client has an open connection to any node."""
        return any(link.state is LinkState.READY for link in self._links.values())

    def overload_delay(self, now: float) -> float:
        """Return the seconds by which to delay polling because connections open slowly."""
        return shortest_overload_delay(self._links.values(), now)

    def all_foreign(self) -> bool:
        """Return whether every known endpoint belongs to a cluster other than the one that this
        client expects.
        """
        return all(link.state is LinkState.FOREIGN for link in self._links.values())

    def describe(self) -> str:
        """Describe all endpoints in one line, grouping those in the same state."""
        by_condition: dict[str, list[str]] = {}
        for link in self._links.values():
            by_condition.setdefault(link.condition(), []).append(link.address)
        clauses = [f"{', '.join(addresses)} {what}" for what, addresses in by_condition.items()]
        return "; ".join([*clauses, *self.names.describe(), *self._diagnose()])

    def _diagnose(self) -> list[str]:
        """Return the probable reason why no member is connected, if there is one."""
        links = self._links.values()
        members = [link for link in links if link.address in self.members]
        if not members or any(link.state is LinkState.READY for link in members):
            return []
        if not self.is_reachable:
            return [REPLACED] if any(link.state is LinkState.FOREIGN for link in links) else []
        needs_relay = len(members) > 1 and 0 < self.level < RELAY_LEVEL
        return [LEVEL_TOO_LOW] if needs_relay else []

    def find_target(self, route: Route, hint: str, now: float) -> Link | None:
        """Choose the next node to try for the requests in the queue `route`, and return its
        connection. Return None if no connection is open or can be opened now.
        """
        assert route.target is None, "the route has a target"
        if self.suggest(route, hint, now):
            return route.target
        links = list(self._links.values())
        if route.any_replica:
            for link in links:
                is_responsive = link.state is LinkState.READY and not link.suspect
                if is_responsive and self.may_hold(route.group, link.address):
                    route.set_target(link, now, trusted=True)
                    return link
        is_lost = route.steps >= LOST_STEPS

        def cost(position: int) -> tuple[bool, bool]:
            """Return the sort key of the connection `links[position]`; the lowest is tried first.

            Nodes that were recently unresponsive sort last, because trying one may cost a timeout.
            Among equally responsive nodes, those with a replica of the Raft group sort first.
            """
            link = links[position]
            has_no_replica = not is_lost and not self.may_hold(route.group, link.address)
            return link.is_avoided(now), has_no_replica

        order = [(route.cursor + step) % len(links) for step in range(len(links))]
        for position in sorted(order, key=cost):
            link = links[position]
            opening = link.state is LinkState.OPENING and now - link.changed_at < PROBE_SECONDS
            if opening or link.state is LinkState.READY or link.dialable(now):
                route.cursor = position + 1
                route.steps += 1
                route.set_target(link, now, trusted=False)
                return link
        retry_times = [link.retry_at for link in links if link.state is LinkState.IDLE]
        delay = SEARCH_SECONDS + self.overload_delay(now)
        route.search_at = max(min(retry_times, default=0.0), now + delay)
        return None

    def redirect(self, route: Route, link: Link, error: Error, now: float) -> None:
        """Choose where to send a Raft group's requests after the current node has rejected one of
        them. `route` is the group's request queue.

        `link` is the connection to the rejecting node, and `error` is its response. Prefer the
        leader named in `error`; otherwise try other nodes.
        """
        link.reason = error.message or "does not lead the group"
        if error.leader in self.members:
            self.named_at[error.leader] = now
        if error.code == WRONG_GROUP:
            others = [one for one in self.holders_of(route.group) if one != link.address]
            self._holders[route.group] = tuple(others)
        if route.is_spread:
            route.rejections.setdefault(link, NodeHealth()).eject(now)
            if route.target is None:
                return
        if route.target is not None and route.target is not link:
            return
        if route.any_replica:
            self._rotate(route, link, now)
            return
        if error.leader and error.leader != link.address and route.redirects < REDIRECTS_MAX:
            route.redirects += 1
            if self.suggest(route, error.leader, now):
                return
        if route.target is link:
            route.search(now + search_delay(route.steps) * (1 + self._jitter()))

    def suggest(self, route: Route, address: str, now: float) -> bool:
        """Make the node at `address` the destination of the request queue `route`, and return True.
        `address` is the reported address of the Raft leader.

        Return False and change nothing if `address` is empty, if that node is unavailable, or if
        the queue is for stale reads, which need no leader.
        """
        if not address or route.any_replica:
            return False
        leader = self.link(address)
        usable = leader.state in (LinkState.READY, LinkState.OPENING) or leader.dialable(now)
        if leader.suspect or not usable:
            return False
        route.set_target(leader, now, trusted=True)
        return True

    def _rotate(self, route: Route, link: Link, now: float) -> None:
        """Switch the request queue `route` to the next node that may have a replica of its Raft
        group. This is for queues of stale reads, which any replica may serve, not only the leader.

        `link` is the connection to the node that was tried last. The other nodes are considered in
        round-robin order, skipping those to which the client cannot connect now. If no node
        qualifies, `route` is unchanged.
        """
        links = list(self._links.values())
        after = links.index(link) + 1
        for other in links[after:] + links[: after - 1]:
            usable = other.state is LinkState.READY or other.dialable(now)
            if usable and self.may_hold(route.group, other.address):
                route.set_target(other, now, trusted=True)
                return
