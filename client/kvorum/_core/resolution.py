"""What DNS says of the names among a client's endpoints, and when to ask it again. No I/O.

A name is looked up when somebody needs it, and again when its answer has run out or an endpoint has
failed; an idle client asks nothing. The last good answer stays until there is another one, whatever
becomes of DNS: an address too many costs a failed connection, none at all would cost the cluster.

``now`` is seconds of a monotonic clock; ``jitter`` gives numbers of [0, 1).
"""

from collections.abc import Callable, Iterable, Sequence

from kvorum_proto.net.endpoints import Answer, DnsName, Record

TTL_SECONDS_MIN, TTL_SECONDS_MAX = 1.0, 300.0
"""For how long an answer counts at least and at most, whatever DNS says."""
REFRESH_SECONDS_MIN = 0.5
"""Between two lookups of a name, however many endpoints fail."""
RETRY_SECONDS_MAX = 2.0
"""Less than a call waits by default, so that none fails because DNS was down before it."""
ADDRESSES_MAX = 256
"""Of one name; the rest of a longer answer is left out."""
FAINT_WEIGHT = 0.01
"""Weight 0 means a very small chance beside others, and an equal one among its like."""


class _Known:
    """One name, and what is known of it."""

    __slots__ = ("asked_at", "due_at", "failures", "is_asked", "records", "trouble")

    def __init__(self) -> None:
        self.records: tuple[Record, ...] = ()
        self.asked_at = self.due_at = float("-inf")
        self.is_asked = False
        """A lookup is under way."""
        self.failures = 0
        self.trouble = "was not looked up"


class Resolution:
    """All names of a client."""

    def __init__(self, names: Iterable[DnsName], jitter: Callable[[], float]) -> None:
        self._names = {name: _Known() for name in names}
        self._jitter = jitter

    def __bool__(self) -> bool:
        return bool(self._names)

    def due(self, now: float) -> list[DnsName]:
        """The names to look up now; each must be answered with :meth:`answered`."""
        due = []
        for name, known in self._names.items():
            if known.due_at <= now and not known.is_asked:
                known.is_asked, known.asked_at = True, now
                due.append(name)
        return due

    def reset(self) -> None:
        """Nobody looks up what was due: all names are due again."""
        for known in self._names.values():
            known.is_asked, known.due_at = False, float("-inf")

    def answered(self, name: DnsName, answer: Answer, now: float) -> None:
        """A lookup has ended. Without records it changes nothing but when to ask again."""
        known = self._names[name]
        assert known.is_asked, f"nobody has asked for {name}"
        known.is_asked = False
        known.trouble = answer.trouble
        if answer.records:
            nearest = sorted(answer.records, key=lambda record: record.priority)[:ADDRESSES_MAX]
            known.records = in_order(nearest, self._jitter)
            known.failures = 0
            known.due_at = now + min(max(answer.ttl, TTL_SECONDS_MIN), TTL_SECONDS_MAX)
        else:
            assert answer.trouble, "a lookup brings records or says why not"
            pause = REFRESH_SECONDS_MIN * 2.0 ** min(known.failures, 10)
            known.failures += 1
            known.due_at = now + min(pause, RETRY_SECONDS_MAX)

    def doubt(self, now: float) -> None:
        """An endpoint has failed: what DNS said may be old."""
        for known in self._names.values():
            known.due_at = min(known.due_at, max(now, known.asked_at + REFRESH_SECONDS_MIN))

    def priorities(self) -> dict[str, int]:
        """Every address that DNS names, in the order in which to try them, with its priority."""
        found: dict[str, int] = {}
        for known in self._names.values():
            for record in known.records:
                found.setdefault(record.address, record.priority)
        return found

    def describe(self) -> list[str]:
        """A clause for each name that is in trouble."""
        return [f"{name} {known.trouble}" for name, known in self._names.items() if known.trouble]


def in_order(records: Sequence[Record], jitter: Callable[[], float]) -> tuple[Record, ...]:
    """Who is to be tried first, second and so on (RFC 2782, "Usage rules"): lower priorities, and
    among equals by chance, so that clients with the same answer do not all begin with one node.

    >>> far, near = Record("far:1", 20), Record("near:1", 10)
    >>> [record.address for record in in_order([far, near], lambda: 0.5)]
    ['near:1', 'far:1']
    """
    left = sorted(records, key=lambda record: record.priority)
    ordered = []
    while left:
        rivals = [record for record in left if record.priority == left[0].priority]
        chance = jitter() * sum(record.weight or FAINT_WEIGHT for record in rivals)
        chosen = rivals[-1]
        for record in rivals:
            chance -= record.weight or FAINT_WEIGHT
            if chance < 0:
                chosen = record
                break
        left.remove(chosen)
        ordered.append(chosen)
    return tuple(ordered)
