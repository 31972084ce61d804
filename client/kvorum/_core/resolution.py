"""Cache the DNS results for a client's endpoint names and schedule lookups. No I/O.

A name is resolved on demand, and again when its TTL has expired or an endpoint has failed. An idle
client sends no queries. The last good result is kept while DNS fails, because a stale address costs
only a failed connection. `now` is a monotonic time in seconds, and `jitter` returns numbers in
[0, 1).
"""

from collections.abc import Callable, Iterable, Sequence

from kvorum_proto.net.endpoints import Answer, DnsName, Record
from kvorum_proto.runtime.backoff import backoff

TTL_SECONDS_MIN, TTL_SECONDS_MAX = 1.0, 300.0
REFRESH_SECONDS_MIN = 0.5
"""The minimum interval between lookups of one name, however many endpoints fail."""
RETRY_SECONDS_MAX = 2.0
"""The longest delay, in seconds, before a failed DNS lookup is retried.

It is shorter than the default request timeout, so that a request made after DNS has recovered does
not time out while it waits for the next lookup.
"""
ADDRESSES_MAX = 256
"""The maximum number of addresses per name; further records are ignored."""
ZERO_WEIGHT = 0.01
"""The weight of an SRV record with weight 0, to which RFC 2782 gives a very small chance."""


class _NameState:
    __slots__ = ("due_at", "error_text", "failures", "is_in_flight", "records", "started_at")

    def __init__(self) -> None:
        self.records: tuple[Record, ...] = ()
        self.started_at = self.due_at = float("-inf")
        self.is_in_flight = False
        self.failures = 0
        self.error_text = "was not looked up"


class Resolution:
    def __init__(self, names: Iterable[DnsName], jitter: Callable[[], float]) -> None:
        self._names = {name: _NameState() for name in names}
        self._jitter = jitter

    def __bool__(self) -> bool:
        return bool(self._names)

    def due(self, now: float) -> list[DnsName]:
        """Return the names to look up now. The caller must pass each result to `answered`."""
        due = []
        for name, known in self._names.items():
            if known.due_at <= now and not known.is_in_flight:
                known.is_in_flight = True
                known.started_at = now
                due.append(name)
        return due

    def reset(self) -> None:
        for known in self._names.values():
            known.is_in_flight = False
            known.due_at = float("-inf")

    def answered(self, name: DnsName, answer: Answer, now: float) -> None:
        known = self._names[name]
        assert known.is_in_flight, f"no lookup of {name} is in flight"
        known.is_in_flight = False
        known.error_text = answer.error_text
        if answer.records:
            nearest = sorted(answer.records, key=lambda record: record.priority)[:ADDRESSES_MAX]
            known.records = in_order(nearest, self._jitter)
            known.failures = 0
            known.due_at = now + min(max(answer.ttl, TTL_SECONDS_MIN), TTL_SECONDS_MAX)
        else:
            assert answer.error_text, "a lookup has records or an error"
            known.due_at = now + backoff(known.failures, REFRESH_SECONDS_MIN, RETRY_SECONDS_MAX)
            known.failures += 1

    def refresh_soon(self, now: float) -> None:
        """Schedule all DNS lookups earlier than usual, because an endpoint has failed."""
        for known in self._names.values():
            known.due_at = min(known.due_at, max(now, known.started_at + REFRESH_SECONDS_MIN))

    def priorities(self) -> dict[str, int]:
        """Return the SRV priority of each resolved address, in the order in which to try them."""
        found: dict[str, int] = {}
        for known in self._names.values():
            for record in known.records:
                found.setdefault(record.address, record.priority)
        return found

    def describe(self) -> list[str]:
        """Return a message for each name whose last lookup failed, or that has no result yet."""
        return [
            f"{name} {known.error_text}" for name, known in self._names.items() if known.error_text
        ]


def in_order(records: Sequence[Record], jitter: Callable[[], float]) -> tuple[Record, ...]:
    """Order records by priority, then randomly by weight (RFC 2782, "Usage rules").

    >>> far, near = Record("far:1", 20), Record("near:1", 10)
    >>> [record.address for record in in_order([far, near], lambda: 0.5)]
    ['near:1', 'far:1']
    """
    left = sorted(records, key=lambda record: record.priority)
    ordered = []
    while left:
        candidates = [record for record in left if record.priority == left[0].priority]
        chance = jitter() * sum(record.weight or ZERO_WEIGHT for record in candidates)
        chosen = candidates[-1]
        for record in candidates:
            chance -= record.weight or ZERO_WEIGHT
            if chance < 0:
                chosen = record
                break
        left.remove(chosen)
        ordered.append(chosen)
    return tuple(ordered)
