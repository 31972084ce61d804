"""The moving window of a rate limit: one key that lists the recent hits.

A *hit* is a request that `kvorum.limits` counts, and its *cost* is how much of the limit it uses.

The key is updated by compare-and-set, so concurrent hits would conflict. A client therefore has one
update per window in flight. The hits that arrive during that update form the next batch, which
needs one read and at most one write. A batch is fixed before its read, so no hit is rejected for a
state that is older than the hit.

The batches run in a separate task, so that a cancelled hit does not affect the others.
"""

import asyncio
import struct
from collections.abc import Callable
from contextvars import Context
from copy import copy
from dataclasses import dataclass, field
from operator import index

from kvorum._errors import Conflict, DeadlineExceeded
from kvorum._io.tasks import start_task
from kvorum._io.tracing import traced
from kvorum._kv.circuit_breaker import OUTAGES
from kvorum._kv.key_value import KeyValue
from kvorum._types import Item

_HIT = struct.Struct(">dQ")
"""The Unix time and the cost of a stored hit."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A hit that waits for its decision. A cancelled caller cancels `is_accepted`."""

    cost: int
    limit: int
    is_accepted: asyncio.Future[bool]


@dataclass(slots=True)
class _Window:
    task: asyncio.Task[None]
    waiting: list[_Request] = field(default_factory=list)


@traced("limits.", "client._caller")
class MovingWindows:
    """Records the hits of one client. `clock` returns the Unix time."""

    def __init__(self, client: KeyValue, clock: Callable[[], float]) -> None:
        self.client = client
        self._clock = clock
        self._active: dict[tuple[bytes, int], _Window] = {}
        """The windows with undecided hits, by key and length in seconds."""

    async def hit(self, key: bytes, seconds: int, cost: int, limit: int) -> bool:
        """Record a hit if the costs of the last `seconds` stay within `limit`, and return whether
        they do. A hit that is cancelled during its write may be recorded.
        """
        request = _Request(index(cost), limit, asyncio.get_running_loop().create_future())
        if (key, seconds) not in self._active:
            # The task outlives this caller, and must not keep the caller's context alive.
            task = start_task(self._serve(key, seconds), context=Context())
            self._active[key, seconds] = _Window(task)
        self._active[key, seconds].waiting.append(request)
        return await request.is_accepted

    async def _serve(self, key: bytes, seconds: int) -> None:
        window = self._active[key, seconds]
        try:
            while batch := _undecided(window.waiting):
                window.waiting = []
                try:
                    await self._decide(key, seconds, batch)
                except Exception as error:  # noqa: BLE001 - raised by each hit of the batch
                    # In an outage, the next batch would only wait for another timeout.
                    if isinstance(error, OUTAGES):
                        batch += window.waiting
                    for request in _undecided(batch):
                        # Each caller needs its own traceback.
                        request.is_accepted.set_exception(copy(error))
        finally:
            del self._active[key, seconds]

    async def _decide(self, key: bytes, seconds: int, batch: list[_Request]) -> None:
        """Accept or reject each hit of `batch`, in order."""
        loop = asyncio.get_running_loop()
        # The batch has no overall deadline. Each read and write has its own, which the client
        # extends if the process was paused. `conflicts_end_at` limits only the retries after
        # conflicts.
        item = await self.client.get(key)
        conflicts_end_at = None
        # Each conflict is another client's accepted hit, so some client always makes progress.
        while True:
            batch = _undecided(batch)
            now = self._clock()
            hits = recent_hits(item, now - seconds)
            decisions, costs = _admit(batch, sum(cost for _, cost in hits))
            if not costs:  # there is nothing to write
                break
            if conflicts_end_at is not None and loop.time() >= conflicts_end_at:
                raise DeadlineExceeded(
                    f"the deadline passed while other hits were changing {key!r}; this hit was not "
                    "recorded"
                )
            hits += [(now, cost) for cost in costs]
            value = b"".join(_HIT.pack(*hit) for hit in hits)
            try:
                await self.client.compare_and_set(key, value, expected=item, ttl=seconds)
                break
            except Conflict as conflict:
                if conflicts_end_at is None:
                    conflicts_end_at = loop.time() + self.client._caller.timeout
                item = conflict.current
        for request, is_accepted in zip(batch, decisions, strict=True):
            if not request.is_accepted.done():
                request.is_accepted.set_result(is_accepted)


def recent_hits(item: Item | None, start: float) -> list[tuple[float, int]]:
    """Return the time and the cost of each hit in `item` after the Unix time `start`."""
    return [(at, cost) for at, cost in _HIT.iter_unpack(item.value if item else b"") if at > start]


def _admit(batch: list[_Request], used: int) -> tuple[list[bool], list[int]]:
    """Return whether each hit fits into a window that holds `used`, and the costs to record."""
    decisions = []
    costs = []
    for request in batch:
        fits = used + request.cost <= request.limit
        decisions.append(fits)
        if fits and request.cost > 0:
            costs.append(request.cost)
            used += request.cost
    return decisions, costs


def _undecided(requests: list[_Request]) -> list[_Request]:
    return [request for request in requests if not request.is_accepted.done()]
