"""The client's list of nodes, and its search for the leader of a group.

The client learns a group's leader from three sources, the most reliable first:

1. A response from the leader itself.
2. A hint: the leader's address in another node's rejection.
3. The partition table in a node's hello, which the node sends again when the table changes.

The last two may be outdated. The search therefore skips hints to nodes that are down or
unresponsive, and follows only a few hints in a row. It then tries the nodes that have a replica of
the group, one per step. After `LOST_STEPS` steps it tries all nodes, because the partition table
may be wrong.
"""

from collections.abc import Callable, Sequence

from kvorum._core.link import Link, LinkState, shortest_overload_delay
from kvorum._core.node_health import NodeHealth
from kvorum._core.resolution import Resolution
from kvorum._core.route import REDIRECTS_MAX, Route
from kvorum_proto.command_pb2 import WRONG_GROUP, Error
from kvorum_proto.kv_pb2 import ServerHello
from kvorum_proto.net.endpoints import Answer, DnsName, Endpoint

REPLACED = (
    "the cluster was restored or recreated after this client connected, so its revisions, leases "
    "and locks may be invalid: restart the application or create a new client"
)
SEARCH_SECONDS = 0.010
"""The delay between steps of a leader search. Jitter adds up to the same amount."""
FAST_STEPS = 200
"""The steps of a leader search before it backs off. Together they take about three seconds, which
covers several elections with the default timeouts.
"""
SEARCH_GROWTH, SEARCH_SECONDS_MAX = 1.1, 0.2
"""The factor by which each later delay grows, and the longest delay."""
LOST_STEPS = 24
PROBE_SECONDS = 0.250
"""How long a search waits for one node to connect or respond before it tries the next."""


def search_delay(steps: int) -> float:
    """Return the delay, without jitter, after `steps` unsuccessful steps of a search.

    >>> search_delay(FAST_STEPS), search_delay(1_000_000)
    (0.01, 0.2)
    """
    slow_steps = min(max(0, steps - FAST_STEPS), 100)  # a larger exponent could overflow
    return min(SEARCH_SECONDS * SEARCH_GROWTH**slow_steps, SEARCH_SECONDS_MAX)


class Directory:
    """The links to all known nodes in order of discovery, and each group's replicas and leader."""

    def __init__(self, endpoints: Sequence[Endpoint], jitter: Callable[[], float]) -> None:
        assert endpoints, "a client needs an endpoint"
        addresses = [endpoint for endpoint in endpoints if isinstance(endpoint, str)]
        names = [endpoint for endpoint in endpoints if isinstance(endpoint, DnsName)]
        self._given = frozenset(addresses)
        self._links = {address: Link(address) for address in addresses}
        self.names = Resolution(names, jitter)
        self._priorities: dict[str, int] = {}
        """The DNS priority of each resolved address."""
        self.members: set[str] = set()
        """The addresses of the members, according to the hellos with the newest partition table."""
        self._may_forget = False
        """Whether a new member list or DNS result may have made an address obsolete."""
        self._jitter = jitter
        self._leaders: dict[int, str] = {}
        self.named_at: dict[str, float] = {}
        """By address: when a redirect last named the member as a leader."""
        self._holders: dict[int, tuple[str, ...]] = {}
        """By group: the addresses of its replicas."""
        self.level = 0
        """The highest feature level that any node has reported, or 0 if it is unknown."""
        self.is_relaying = False
        """Whether the client is outside the cluster's network and depends on relays."""
        self._catalog_index = -1
        """The catalog's log index at which the newest partition table was read."""

    # --- Cluster information ---

    def learn(self, hello: ServerHello) -> dict[int, str]:
        """Record the addresses, replicas and leaders in `hello`. Return its leaders by group."""
        self.level = max(self.level, hello.level)
        table = hello.table
        if table.catalog_index > self._catalog_index:
            self._catalog_index = table.catalog_index
            self._holders = {part.group: tuple(part.replicas) for part in table.partitions}
            self.members = set()
            self._may_forget = True
        if table.catalog_index == self._catalog_index:
            self.members.update(hello.addresses)
            for address in hello.addresses:
                self.link(address)
        named = {part.group: part.leader for part in table.partitions if part.leader}
        self._leaders.update(named)
        return named

    def looked_up(self, name: DnsName, answer: Answer, now: float) -> None:
        """Add the addresses in a DNS `answer` to the known endpoints."""
        self.names.answered(name, answer, now)
        self._priorities = self.names.priorities()
        for address in self._priorities:
            self.link(address)
        self._may_forget = True

    def reset(self) -> None:
        """Replace the links and restart the DNS lookups, because the event loop was closed."""
        for link in self._links.values():
            link.state = LinkState.IDLE
            link.in_flight, link.waiting = {}, {}
        self._links = {address: Link(address) for address in self._links}
        self.names.reset()

    def check_streams(self, now: float) -> list[Link]:
        """Mark the dead links as unwanted, and return the links to ping."""
        for link in self._links.values():
            link.unwanted |= link.is_dead(now)
        return [link for link in self._links.values() if link.needs_ping(now)]

    def forget(self) -> list[Link]:
        """Remove and return the links to obsolete addresses.

        An address is obsolete if it is not configured, not in the member list and not in DNS. A
        link stays while it is opening or has requests in flight. The caller must remove the
        returned links from its routes, which could otherwise dial them again.
        """
        if not self._may_forget:
            return []
        named = self._given | self.members | self._priorities.keys()
        unnamed = [link for address, link in self._links.items() if address not in named]
        idle = [
            link for link in unnamed if not link.in_flight and link.state is not LinkState.OPENING
        ]
        for link in idle:
            link.unwanted = link.state is LinkState.READY
            del self._links[link.address]
            self.named_at.pop(link.address, None)
        self._may_forget = len(idle) < len(unnamed)
        return idle

    @staticmethod
    def identity_mismatch(link: Link, hello: ServerHello) -> str | None:
        """Return the reason to close `link` if it has reached another member, or else None.

        This happens if a DNS record is outdated or a node has moved. If the link stayed open, the
        client would never reach the intended member.
        """
        # An address that is not a member's, such as a load balancer's, may lead to any member.
        if hello.address in ("", link.address) or link.address not in hello.addresses:
            return None
        return f"currently leads to {hello.name}, which is not the expected node"

    def leader_of(self, group: int) -> str:
        """Return the address of the leader of `group`. If it is unknown, return the first node
        known to have a replica, or "" if there is none.
        """
        return self._leaders.get(group) or next(iter(self.holders_of(group)), "")

    def holders_of(self, group: int) -> tuple[str, ...]:
        """Return the addresses of the known replicas of `group`, the preferred leader first."""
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
        """Return the links to the replicas of `group`, or all links if those are unknown."""
        # Two members can have the same address, if a node has taken over that of a dead one.
        holders = dict.fromkeys(self.holders_of(group))
        return [self.link(address) for address in holders] or list(self._links.values())

    def nearest(self, links: list[Link]) -> list[Link]:
        """Return those of `links` that have the lowest DNS SRV priority or have no priority."""
        priorities = self._priorities
        if not priorities:
            return links
        # SRV priorities have 16 bits, so the default exceeds all of them.
        lowest = min((priorities.get(link.address, 1 << 16) for link in links), default=0)
        return [link for link in links if priorities.get(link.address, lowest) <= lowest]

    def addresses(self) -> tuple[str, ...]:
        return tuple(self._links)

    def endpoints(self) -> list[str]:
        return [
            address
            for address in self._links
            if address in self._given or address in self._priorities
        ]

    def link(self, address: str) -> Link:
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address)
        return link

    @property
    def is_reachable(self) -> bool:
        return any(link.state is LinkState.READY for link in self._links.values())

    def overload_delay(self, now: float) -> float:
        """Return the seconds by which to delay polling because connections open slowly."""
        return shortest_overload_delay(self._links.values(), now)

    def all_foreign(self) -> bool:
        return all(link.state is LinkState.FOREIGN for link in self._links.values())

    def describe(self) -> str:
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
        is_replaced = any(link.state is LinkState.FOREIGN for link in links)
        return [REPLACED] if is_replaced and not self.is_reachable else []

    def find_target(self, route: Route, hint: str, now: float) -> Link | None:
        """Set and return the next target of `route` (see `route.py`), or None if none is usable."""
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
            """Sort recently unresponsive nodes last, because trying one may cost a timeout."""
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
        """Choose the next target after `link` has rejected a request, preferably the leader that
        `error` names.
        """
        link.reason = error.message or "does not lead the group"
        if error.leader in self.members:
            self.named_at[error.leader] = now
        if error.code == WRONG_GROUP:
            others = [holder for holder in self.holders_of(route.group) if holder != link.address]
            self._holders[route.group] = tuple(others)
        if route.is_spread:
            route.rejections.setdefault(link, NodeHealth()).eject(now)
            if route.target is None:  # the load balancer chooses the next node
                return
        # The route has already moved to another node, so this rejection is outdated.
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
            # A node that has just restarted may not know the leader yet, although the others do.
            is_new = now - link.changed_at < PROBE_SECONDS
            delay = SEARCH_SECONDS if is_new else search_delay(route.steps)
            route.search(now + delay * (1 + self._jitter()))

    def suggest(self, route: Route, address: str, now: float) -> bool:
        """Make the reported leader `address` the target of `route`, and return True.

        Return False if `address` is empty or unusable, or if the route needs no leader.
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
        """Make the next usable replica other than `link` the target of `route`, if there is one."""
        links = list(self._links.values())
        # Continue at the cursor, not after `link`. If the next replica is down, the route returns
        # to `link`, and would never reach the replicas behind that one.
        for step in range(len(links)):
            position = (route.cursor + step) % len(links)
            other = links[position]
            usable = other.state is LinkState.READY or other.dialable(now)
            if other is not link and usable and self.may_hold(route.group, other.address):
                route.cursor = position + 1
                route.set_target(other, now, trusted=True)
                return
