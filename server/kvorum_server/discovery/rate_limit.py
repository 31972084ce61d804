"""Rate limits for DNS queries.

A response blocks the event loop for a few hundred microseconds, and the source address of a
datagram can be spoofed. Without limits, a node could be overloaded or used to flood a third party.
There are two limits per second: a total, and one per source network, because an attacker can spoof
every address in a victim's network.
"""

import enum
from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv6Address


@dataclass(slots=True)
class Counts:
    """The numbers of DNS queries since startup that were answered, rate-limited or malformed. A
    redirect to TCP counts as both answered and rate-limited.
    """

    answered: int = 0
    limited: int = 0
    malformed: int = 0


class RateDecision(enum.Enum):
    ANSWER = enum.auto()
    POINT_TO_TCP = enum.auto()
    """Send an empty, truncated response, which makes the client retry over TCP."""
    DROP = enum.auto()


class RateLimit:
    """Counts queries in fixed one-second windows.

    A burst that spans two windows can reach twice the limit. ``now`` is monotonic time in seconds.

    >>> limit = RateLimit(total_max=100, network_max=1)
    >>> [limit.admit("10.0.0.1", 7.0 + step).name for step in (0.0, 0.1, 0.2, 1.0)]
    ['ANSWER', 'DROP', 'POINT_TO_TCP', 'ANSWER']
    """

    def __init__(self, *, total_max: int, network_max: int) -> None:
        self._total_max = total_max
        self._network_max = network_max
        self._second = -1
        self._total = 0
        # A network gets an entry only when one of its queries is answered, so there are at most
        # `total_max` entries.
        self._networks: Counter[str] = Counter()

    def admit(self, source: str, now: float) -> RateDecision:
        """Count a query from the IP address `source`, and return how to handle it."""
        if int(now) != self._second:
            self._second = int(now)
            self._total = 0
            self._networks.clear()
        network = network_of(source)
        # The number of the network's earlier queries above its limit; negative below the limit.
        excess = self._networks[network] - self._network_max
        if excess >= 0:
            self._networks[network] += 1
            # A legitimate client may be in a network that is over its limit. Every second query is
            # therefore redirected to TCP, where the source cannot be spoofed. A redirect has no
            # more bytes than the query, so it cannot amplify an attack.
            if excess % 2 == 0:
                return RateDecision.DROP
        if self._total >= self._total_max:
            return RateDecision.DROP
        self._total += 1
        if excess >= 0:
            return RateDecision.POINT_TO_TCP
        self._networks[network] += 1
        return RateDecision.ANSWER


def network_of(source: str) -> str:
    """Return the IPv4 /24 or IPv6 /56 network of the address `source`.

    >>> network_of("192.0.2.77"), network_of("::ffff:192.0.2.77"), network_of("2001:db8:0:1234::1")
    ('192.0.2', '192.0.2', '2001:0db8:0000:12')
    """
    if ":" not in source:
        return source.rpartition(".")[0]
    address = IPv6Address(source.partition("%")[0])
    mapped = address.ipv4_mapped
    return network_of(str(mapped)) if mapped else address.exploded[:17]  # the first 56 bits
