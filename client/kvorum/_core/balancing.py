"""Which nodes get the requests that any replica may answer: the three choices of ``balancing=``.

``"sticky"`` leaves them to the search that all routes have: one node answers until it fails.
The others *spread* a route over all nodes that hold its group, those of the lowest DNS priority
first: ``"round_robin"`` in turn, ``"least_loaded"`` to whoever owes this client the fewest answers.
What waits together is divided at once, so that a thousand reads are one frame for each node.

Only nodes in good standing have a share (``node_health``). One that was ejected gets a *probe*: a
request that goes to another node as well, so that no caller waits for a node that is in doubt. When
nobody is in good standing, the route searches like any other.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal, TypeAlias

from kvorum._core.call import Request
from kvorum._core.directory import Directory
from kvorum._core.link import SILENCE_SECONDS, Link, LinkState
from kvorum._core.route import ALL_WAITING, Route

Balancing: TypeAlias = Literal["sticky", "round_robin", "least_loaded"]


class Balancer:
    """A client's. ``now`` is seconds of a monotonic clock, ``jitter`` gives numbers of [0, 1)."""

    def __init__(
        self, directory: Directory, balancing: Balancing, jitter: Callable[[], float]
    ) -> None:
        self._directory = directory
        self._spreads = balancing != "sticky"
        self._by_load = balancing == "least_loaded"
        self._jitter = jitter

    def adopt(self, route: Route) -> None:
        """A new route of requests that any replica may answer. Each client begins elsewhere."""
        if self._spreads:
            route.is_spread = True
            route.cursor = int(self._jitter() * (len(self._directory.addresses()) or 1))

    def to_dial(self, route: Route, now: float) -> list[Link]:
        """The nodes of a route that are worth a stream and have none."""
        return [
            link
            for link in self._directory.replicas(route.group)
            if link.dialable(now) and (link.health.is_good or link.health.may_be_probed(now))
        ]

    def divide(self, route: Route, now: float) -> Iterator[Link]:
        """The nodes that get what waits in a route, one after the other; ``route.share`` says how
        much of it goes to each. Ends when nothing waits, or nobody is in good standing.
        """
        while route.has_work():
            links = self._directory.replicas(route.group)
            at_hand = [one for one in links if one.state is LinkState.READY and not one.congested]
            good = [link for link in at_hand if _is_good(route, link)]
            if not good:
                route.share, route.is_probing = ALL_WAITING, False
                return
            route.target, route.trusted = None, True
            for link in at_hand:
                if link not in good and _probe(route, link, now):
                    route.share, route.is_probing = 1, True
                    yield link
            route.is_probing = False
            yield from self._divide_among(self._directory.nearest(good), route, links)

    def _divide_among(self, takers: list[Link], route: Route, links: list[Link]) -> Iterator[Link]:
        """Whose turn it is comes first, unless load decides. ``links`` keep their order."""
        turns = {link: (links.index(link) - route.cursor) % len(links) for link in takers}
        loads = {link: len(link.in_flight) if self._by_load else 0 for link in takers}
        takers = sorted(takers, key=lambda link: (loads[link], turns[link]))
        # The first ones may get one more than the rest; who comes after them is the next to begin.
        route.cursor = links.index(takers[len(route.queries) % len(takers)])
        for position, link in enumerate(takers):
            if not route.has_work():
                return
            rest = [loads[other] for other in takers[position:]]
            route.share = fair_share(len(route.queries), rest)
            yield link

    def doubt_silent(self, calls: Iterable[Request], now: float) -> None:
        """Calls of spread routes that have waited for long leave the nodes that are silent."""
        for call in calls:
            for link in call.carriers:
                if not link.suspect and now - link.heard_at > SILENCE_SECONDS + link.round_trip:
                    link.doubt(now)
                    if call.route.target is link:
                        call.route.search(now)
            if all(link.suspect for link in call.carriers):
                call.route.requeue([call])


def _is_good(route: Route, link: Link) -> bool:
    refusal = route.refusals.get(link)
    return link.health.is_good and not link.suspect and (refusal is None or refusal.is_good)


def _probe(route: Route, link: Link, now: float) -> bool:
    """Whether a node is to be probed now; then that is noted."""
    refusal = route.refusals.get(link)
    doubts = [one for one in (link.health, refusal) if one is not None and not one.is_good]
    if not doubts or not all(doubt.may_be_probed(now) for doubt in doubts):
        return False
    for doubt in doubts:
        doubt.probe(now)
    return True


def fair_share(count: int, loads: Sequence[int]) -> int:
    """How many of ``count`` requests go to the first node, so that all come as near to the same
    load as they can. ``loads`` are those of all nodes, the least first.

    >>> fair_share(1, [0, 0, 0]), fair_share(90, [0, 0, 0]), fair_share(10, [0, 0, 4])
    (1, 30, 5)
    """
    total, level = count, count
    for nodes, load in enumerate(loads, 1):
        if load * (nodes - 1) >= total:
            break
        total += load
        level = -(-total // nodes)
    return max(1, level - loads[0])
