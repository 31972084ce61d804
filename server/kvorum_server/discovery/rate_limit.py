"""How many questions of DNS a node answers, and whose.

An answer takes the event loop of the node for some hundred microseconds, and the sender of a
datagram may be a lie: a node that answers everything can be kept busy, and used to flood somebody
else. So there are two limits, counted in the present second: one for everybody together, and one
for each network of askers, since who lies about the sender can name all addresses of a victim's
network.
"""

import enum
from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv6Address


@dataclass(slots=True)
class Counts:
    """What became of all questions since the node was started."""

    answered: int = 0
    limited: int = 0
    malformed: int = 0


class RateDecision(enum.Enum):
    """What a question deserves."""

    ANSWER = enum.auto()
    POINT_TO_TCP = enum.auto()
    DROP = enum.auto()


class RateLimit:
    """Judges each question. Limits are per second; ``now`` is in seconds and never goes back.

    Counting by whole seconds lets through twice the limit around the turn of a second, and in
    exchange remembers next to nothing: within a second there are no more networks than questions
    that are answered.

    >>> limit = RateLimit(total_max=100, network_max=1)
    >>> [limit.judge("10.0.0.1", 7.0 + step).name for step in (0.0, 0.1, 0.2, 1.0)]
    ['ANSWER', 'DROP', 'POINT_TO_TCP', 'ANSWER']
    """

    def __init__(self, *, total_max: int, network_max: int) -> None:
        self._total_max = total_max
        self._network_max = network_max
        self._second = -1
        self._total = 0
        self._networks: Counter[str] = Counter()

    def judge(self, source: str, now: float) -> RateDecision:
        """What to do with one more question from the address ``source``.

        Who is in a network beyond its limit may be honest and only share it. Every other question
        from there is therefore told to come over TCP, where nobody can lie about the sender; that
        answer is as short as the question.
        """
        if int(now) != self._second:
            self._second, self._total = int(now), 0
            self._networks.clear()
        network = network_of(source)
        beyond = self._networks[network] - self._network_max
        if beyond >= 0:
            self._networks[network] += 1
            if beyond % 2 == 0:
                return RateDecision.DROP
        if self._total >= self._total_max:
            return RateDecision.DROP
        self._total += 1
        if beyond >= 0:
            return RateDecision.POINT_TO_TCP
        self._networks[network] += 1
        return RateDecision.ANSWER


def network_of(source: str) -> str:
    """The first 24 bits of an address of IPv4, or 56 of IPv6: who has one address has them all.

    >>> network_of("192.0.2.77"), network_of("::ffff:192.0.2.77"), network_of("2001:db8:0:1234::1")
    ('192.0.2', '192.0.2', '2001:0db8:0000:12')
    """
    if ":" not in source:
        return source.rpartition(".")[0]
    address = IPv6Address(source.partition("%")[0])
    mapped = address.ipv4_mapped
    return network_of(str(mapped)) if mapped else address.exploded[:17]
