"""Load balancing for requests that any replica can serve.

`"sticky"` uses the normal route search: one node serves until it fails. The other modes spread a
route over the nodes that hold its group, preferring the lowest DNS priority. `"round_robin"` uses
them in turn, and `"least_loaded"` prefers the node with the fewest pending requests from this
client. Queued requests are divided in bulk, so a thousand reads become one frame per node.

Only healthy nodes get a share (see `node_health`). An ejected node gets a probe: a request that is
also sent to another node, so that no caller depends on it. If no node is healthy, the route falls
back to the normal search.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal, TypeAlias

from kvorum._core.call import Request
from kvorum._core.directory import Directory
from kvorum._core.link import SILENCE_SECONDS, Link, LinkState
from kvorum._core.route import ALL_WAITING, Route

Balancing: TypeAlias = Literal["sticky", "round_robin", "least_loaded"]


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
        """Enable load balancing for `route`, a new queue of reads that any replica may serve. Do
        nothing if the client's balancing mode is "sticky".
        """
        if self._spreads:
            route.is_spread = True
            # Start at a random node, so that clients do not all choose the same one.
            route.cursor = int(self._jitter() * (len(self._directory.addresses()) or 1))

    def to_dial(self, route: Route, now: float) -> list[Link]:
        """Return the replicas of the Raft group `route.group` to which the client should connect
        now.

        Replicas that are already connected are omitted. So are unhealthy replicas, until a retry is
        due.
        """
        return [
            link
            for link in self._directory.replicas(route.group)
            if link.dialable(now) and (link.health.is_good or link.health.may_be_probed(now))
        ]

    def divide(self, route: Route, now: float) -> Iterator[Link]:
        """Load balance the queued reads of one Raft group across its healthy replicas, and yield
        the connection to each chosen replica.

        `route` is the queue. Before each yield, `route.share` is set to the number of requests to
        send on that connection.

        Stops when the route is empty or no replica is healthy.
        """
        while route.has_work():
            links = self._directory.replicas(route.group)
            ready = [one for one in links if one.state is LinkState.READY and not one.congested]
            good = [link for link in ready if _is_good(route, link)]
            if not good:
                route.share, route.is_probing = ALL_WAITING, False
                return
            route.target, route.trusted = None, True
            for link in ready:
                if link not in good and _probe(route, link, now):
                    route.share, route.is_probing = 1, True
                    yield link
            route.is_probing = False
            yield from self._divide_among(self._directory.nearest(good), route, links)

    def _divide_among(self, targets: list[Link], route: Route, links: list[Link]) -> Iterator[Link]:
        """Divide the reads in the queue `route` among the connections `targets`.

        Yield one connection at a time, with `route.share` set to the number of reads that the
        caller must send on it.
        """
        # `links` has the connections to all replicas, in round-robin order; `targets` is a subset.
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
        """Queue the overdue requests `calls` for resending if their nodes have stopped responding.

        First mark each node that has been silent for too long as possibly failed. Then queue a
        request only if every node to which it was sent has that mark.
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
    """Return whether to send a test request on `link`, to see if its failed node has recovered.

    If so, also record that the test request is being sent.
    """
    rejection = route.rejections.get(link)
    ejections = [one for one in (link.health, rejection) if one is not None and not one.is_good]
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
    total, level = count, count
    for nodes, load in enumerate(loads, 1):
        if load * (nodes - 1) >= total:
            break
        total += load
        level = -(-total // nodes)
    return max(1, level - loads[0])
