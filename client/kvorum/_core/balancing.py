"""Load balancing for reads that any replica can serve.

There are three modes:

- `"sticky"` sends all reads of a group to one node, until that node fails.
- `"round_robin"` uses the nodes that have a replica of the group in turn.
- `"least_loaded"` prefers the node with the fewest pending requests from this client.

The last two modes prefer the nodes with the lowest DNS SRV priority. They divide the queued reads
in bulk, so a thousand reads become one message per node.

A node that has failed is ejected from load balancing for a while (see `node_health`). It then gets
one read as a probe. That read is also sent to another node, so that no caller depends on the failed
node. If no node is healthy, the client tries the nodes one by one, as in the `"sticky"` mode.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence

from kvorum._core.call import Request
from kvorum._core.directory import Directory
from kvorum._core.link import SILENCE_SECONDS, Link, LinkState
from kvorum._core.route import ALL_WAITING, Route
from kvorum._options import Balancing


class Balancer:
    """Load balances reads across the replicas of a group.

    In all methods, `now` is the monotonic time. `jitter` returns a random number in [0, 1).
    """

    def __init__(
        self, directory: Directory, balancing: Balancing, jitter: Callable[[], float]
    ) -> None:
        self._directory = directory
        self._spreads = balancing != "sticky"
        self._by_load = balancing == "least_loaded"
        self._jitter = jitter

    def adopt(self, route: Route) -> None:
        if self._spreads:
            route.is_spread = True
            # Start at a random node, so that clients do not all choose the same one.
            route.cursor = int(self._jitter() * (len(self._directory.addresses()) or 1))

    def to_dial(self, route: Route, now: float) -> list[Link]:
        """Return the unconnected replicas that are healthy or due for a probe."""
        return [
            link
            for link in self._directory.replicas(route.group)
            if link.dialable(now) and (link.health.is_good or link.health.may_be_probed(now))
        ]

    def divide(self, route: Route, now: float) -> Iterator[Link]:
        """Yield replicas until `route` is empty or no replica is healthy. After each, the caller
        must send up to `route.share` reads on that link.

        An ejected replica is yielded only for a probe, while `route.is_probing` is set.
        """
        while route.has_work():
            links = self._directory.replicas(route.group)
            ready = [link for link in links if link.state is LinkState.READY and not link.congested]
            good = [link for link in ready if _is_good(route, link)]
            if not good:
                route.share = ALL_WAITING
                route.is_probing = False
                return
            route.target = None
            # A trusted route is not limited to one request in flight.
            route.trusted = True
            for link in ready:
                if link not in good and _probe(route, link, now):
                    route.share = 1
                    route.is_probing = True
                    yield link
            route.is_probing = False
            yield from self._divide_among(self._directory.nearest(good), route, links)

    def _divide_among(self, targets: list[Link], route: Route, links: list[Link]) -> Iterator[Link]:
        """Yield from `targets` as `divide` does. `links` are all replicas, in order."""
        # Use the least loaded target first. If loads are equal, follow the round-robin order.
        positions = {link: (links.index(link) - route.cursor) % len(links) for link in targets}
        loads = {link: len(link.in_flight) if self._by_load else 0 for link in targets}
        targets = sorted(targets, key=lambda link: (loads[link], positions[link]))
        # The first nodes may get one extra request; the next division starts after them.
        route.cursor = links.index(targets[len(route.queries) % len(targets)])
        for position, link in enumerate(targets):
            if not route.has_work():
                return
            rest = [loads[other] for other in targets[position:]]
            route.share = fair_share(len(route.queries), rest)
            yield link

    def requeue_from_silent(self, calls: Iterable[Request], now: float) -> None:
        """Mark each silent link on which one of `calls` is in flight as suspect (see `link.py`).
        Requeue each call that is in flight only on suspect links.
        """
        for call in calls:
            for link in call.carriers:
                if not link.suspect and now - link.received_at > SILENCE_SECONDS + link.round_trip:
                    link.mark_suspect(now)
                    if call.route.target is link:
                        call.route.search(now)
            if all(link.suspect for link in call.carriers):
                call.route.requeue([call])


def _is_good(route: Route, link: Link) -> bool:
    rejection = route.rejections.get(link)
    return link.health.is_good and not link.suspect and (rejection is None or rejection.is_good)


def _probe(route: Route, link: Link, now: float) -> bool:
    """Return whether an ejected `link` is due for a probe. If so, record that the probe starts."""
    rejection = route.rejections.get(link)
    ejections = [
        health for health in (link.health, rejection) if health is not None and not health.is_good
    ]
    if not ejections or not all(health.may_be_probed(now) for health in ejections):
        return False
    for health in ejections:
        health.probe(now)
    return True


def fair_share(count: int, loads: Sequence[int]) -> int:
    """Return how many of `count` new requests the least loaded node should get, so that the loads
    of all nodes become as even as possible.

    `loads` lists the loads of all nodes in ascending order.

    >>> fair_share(1, [0, 0, 0]), fair_share(90, [0, 0, 0]), fair_share(10, [0, 0, 4])
    (1, 30, 5)
    """
    # Raise the least loaded nodes to a common level, adding nodes while their load is below it.
    total = level = count
    for nodes, load in enumerate(loads, 1):
        if load * (nodes - 1) >= total:
            break
        total += load
        level = math.ceil(total / nodes)
    return max(1, level - loads[0])
