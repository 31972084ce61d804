"""All endpoints of a client, what the cluster says of them, and which of them a route should try.

Three sources say who leads a group, in this order of trust: an answer from the leader itself, the
hint in a refusal, the partition table of a hello. The last two may be old. So hints to endpoints
that are down or silent are passed over, only a few are followed in a row, and then one endpoint
after the other is asked: those that hold the group according to the table, and after LOST_STEPS
all, for the table may be wrong.
"""

from collections.abc import Callable, Sequence

from kvorum._core.link import Link, LinkState
from kvorum._core.node_health import NodeHealth
from kvorum._core.resolution import Resolution
from kvorum._core.route import REDIRECTS_MAX, Route
from kvorum_proto.command_pb2 import WRONG_GROUP, Error
from kvorum_proto.kv_pb2 import ServerHello
from kvorum_proto.net.endpoints import Answer, DnsName, Endpoint

SEARCH_SECONDS = 0.010
"""A step of the search for a leader takes this long, and up to twice as long by jitter."""
LOST_STEPS = 24
"""After so many steps in vain a search asks those as well who should not hold the group."""
PROBE_SECONDS = 0.250
"""How long an untrusted target may take to answer its probe, and an endpoint to be opened."""


class Directory:
    """The links, in the order in which they became known."""

    def __init__(self, endpoints: Sequence[Endpoint], jitter: Callable[[], float]) -> None:
        assert endpoints, "a client needs an endpoint"
        self._given = frozenset(one for one in endpoints if isinstance(one, str))
        self._links = {one: Link(one) for one in endpoints if isinstance(one, str)}
        self.names = Resolution([one for one in endpoints if isinstance(one, DnsName)], jitter)
        self._priorities: dict[str, int] = {}
        """Of the addresses that DNS names."""
        self._members: set[str] = set()
        self._may_forget = False
        """Somebody may be named no more."""
        self._jitter = jitter
        self._leaders: dict[int, str] = {}
        self._holders: dict[int, tuple[str, ...]] = {}
        self.level = 0
        """The highest feature level that any node has reported."""
        self._catalog_index = -1

    # --- What the cluster says ---

    def learn(self, hello: ServerHello) -> dict[int, str]:
        """Takes in what a node knows: all nodes, who holds which group, who leads it. The leaders
        that it names.
        """
        self.level = max(self.level, hello.level)
        table = hello.table
        if table.catalog_index > self._catalog_index:
            self._catalog_index = table.catalog_index
            self._holders = {part.group: tuple(part.replicas) for part in table.partitions}
            self._members, self._may_forget = set(), True
        if table.catalog_index == self._catalog_index:
            self._members.update(hello.addresses)
            for address in hello.addresses:
                self.link(address)
        named = {part.group: part.leader for part in table.partitions if part.leader}
        self._leaders.update(named)
        return named

    def looked_up(self, name: DnsName, answer: Answer, now: float) -> None:
        """DNS has answered, or failed to: takes in the addresses that it names now."""
        self.names.answered(name, answer, now)
        self._priorities = self.names.priorities()
        for address in self._priorities:
            self.link(address)
        self._may_forget = True

    def reset(self) -> None:
        """All streams are gone, and nobody will say so: new links for all endpoints."""
        for link in self._links.values():
            link.state, link.in_flight = LinkState.IDLE, {}
        self._links = {address: Link(address) for address in self._links}
        self.names.reset()

    def end_dead_streams(self, now: float) -> None:
        """Ends the streams that owe answers and have been silent for long; who is asked next
        dials again.
        """
        for link in self._links.values():
            link.unwanted |= link.is_dead(now)

    def forget(self) -> list[Link]:
        """Drops the endpoints that nobody names any more and that owe nothing; their streams end.

        The answer is whom no route may aim at any more.
        """
        if not self._may_forget:
            return []
        named = self._given | self._members | self._priorities.keys()
        unnamed = [link for address, link in self._links.items() if address not in named]
        idle = [one for one in unnamed if not one.in_flight and one.state is not LinkState.OPENING]
        for link in idle:
            link.unwanted = link.state is LinkState.READY
            del self._links[link.address]
        self._may_forget = len(idle) < len(unnamed)
        return idle

    @staticmethod
    def another_at(link: Link, hello: ServerHello) -> str:
        """Not empty: where a member ought to be is another one, which a name leads to for as long
        as DNS is old, or an address whose owner has moved. A stream to it would hide the member.
        """
        is_right = hello.address in ("", link.address) or link.address not in hello.addresses
        return "" if is_right else f"is {hello.name} at the moment, another node than it should be"

    def leader_of(self, group: int) -> str:
        """Who leads a group, or should; empty when nobody has said anything."""
        return self._leaders.get(group) or next(iter(self.holders_of(group)), "")

    def holders_of(self, group: int) -> tuple[str, ...]:
        """The nodes that hold a group, the one that should lead first; empty when unknown."""
        return self._holders.get(group, ())

    def may_hold(self, group: int, address: str) -> bool:
        """Whether a node holds a group, as far as is known; the catalog is everywhere."""
        holders = self.holders_of(group)
        return not holders or address in holders

    def replicas(self, group: int) -> list[Link]:
        """The links to the nodes that hold a group; all links while nobody has said which do."""
        holders = self.holders_of(group)
        return [self.link(address) for address in holders] or list(self._links.values())

    def nearest(self, links: list[Link]) -> list[Link]:
        """Those to which DNS gives the lowest priority. Whom it does not name is as near as any."""
        priorities = self._priorities
        if not priorities:
            return links
        lowest = min((priorities.get(link.address, 1 << 16) for link in links), default=0)
        return [link for link in links if priorities.get(link.address, lowest) <= lowest]

    def addresses(self) -> tuple[str, ...]:
        """Every endpoint known."""
        return tuple(self._links)

    def link(self, address: str) -> Link:
        """The link to an address; new ones are learned."""
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = Link(address)
        return link

    @property
    def is_reachable(self) -> bool:
        """Whether a stream to any node stands."""
        return any(link.state is LinkState.READY for link in self._links.values())

    def all_foreign(self) -> bool:
        """Whether every endpoint belongs to another cluster."""
        return all(link.state is LinkState.FOREIGN for link in self._links.values())

    def describe(self) -> str:
        """One line about all endpoints, and one clause for those that are alike."""
        alike: dict[str, list[str]] = {}
        for link in self._links.values():
            alike.setdefault(link.condition(), []).append(link.address)
        clauses = [f"{', '.join(addresses)} {what}" for what, addresses in alike.items()]
        return "; ".join([*clauses, *self.names.describe()])

    def find_target(self, route: Route, hint: str, now: float) -> Link | None:
        """Aims a searching route at the next endpoint worth asking; None: all must rest a while."""
        assert route.target is None, "the route has a target"
        if self.suggest(route, hint, now):
            return route.target
        links = list(self._links.values())
        if route.any_replica:
            for link in links:
                is_awake = link.state is LinkState.READY and not link.suspect
                if is_awake and self.may_hold(route.group, link.address):
                    route.aim(link, now, trusted=True)
                    return link
        is_lost = route.steps >= LOST_STEPS

        def cost(position: int) -> tuple[bool, bool]:
            """Those that were silent a moment ago come last: asking one costs the time of a
            probe.
            """
            link = links[position]
            has_no_replica = not is_lost and not self.may_hold(route.group, link.address)
            return link.doubtful(now), has_no_replica

        order = [(route.cursor + step) % len(links) for step in range(len(links))]
        for position in sorted(order, key=cost):
            link = links[position]
            opening = link.state is LinkState.OPENING and now - link.changed_at < PROBE_SECONDS
            if opening or link.state is LinkState.READY or link.dialable(now):
                route.cursor = position + 1
                route.steps += 1
                route.aim(link, now, trusted=False)
                return link
        resting = [link.retry_at for link in links if link.state is LinkState.IDLE]
        route.search_at = max(min(resting, default=0.0), now + SEARCH_SECONDS)
        return None

    def redirect(self, route: Route, link: Link, error: Error, now: float) -> None:
        """A link cannot serve the route: follow its hint, or search."""
        link.reason = error.message or "does not lead the group"
        if error.code == WRONG_GROUP:
            others = [one for one in self.holders_of(route.group) if one != link.address]
            self._holders[route.group] = tuple(others)
        if route.is_spread:
            route.refusals.setdefault(link, NodeHealth()).eject(now)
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
            route.search(now + SEARCH_SECONDS * (1 + self._jitter()))

    def suggest(self, route: Route, address: str, now: float) -> bool:
        """Somebody names the leader: aims the route there, unless it is down or silent."""
        if not address or route.any_replica:
            return False
        leader = self.link(address)
        awake = leader.state in (LinkState.READY, LinkState.OPENING) or leader.dialable(now)
        if leader.suspect or not awake:
            return False
        route.aim(leader, now, trusted=True)
        return True

    def _rotate(self, route: Route, link: Link, now: float) -> None:
        """Any replica may answer, this one did not: the next one that can be asked."""
        links = list(self._links.values())
        after = links.index(link) + 1
        for other in links[after:] + links[: after - 1]:
            awake = other.state is LinkState.READY or other.dialable(now)
            if awake and self.may_hold(route.group, other.address):
                route.aim(other, now, trusted=True)
                return
