"""Limit how many callers of one `Lock` or `Semaphore` object wait in the cluster.

Each waiter in the cluster costs a lease and a query, so a thousand tasks could exhaust their user's
limits. The callers beyond a capacity are *deferred*: they wait in the process, in order, until
they are *admitted*. Their timeouts start once an admitted caller finds the lock taken, and they
fail about when they would have failed in the cluster. A holder does not count as admitted, so a
stuck holder cannot block the deferred callers after `AsyncClient.break_lock`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from kvorum._errors import KvorumError, LimitExceeded, Unavailable
from kvorum._recipes.contender import PAUSE_SECONDS
from kvorum._recipes.wait_timeout import Begin

ADMITTED_MAX = 8
ADMITTED_SHARED_MAX = 512
"""The limit for read locks and semaphores, which let many waiters proceed together."""
BURST_SECONDS = 0.1
"""Callers that arrive within this time, as from `asyncio.gather`, fail together."""


@dataclass(slots=True, eq=False)
class _Waiter:
    begin: Begin
    arrived_at: float
    turn: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the caller is admitted or has an `error`."""
    error: KvorumError | None = None

    def fail(self, error: KvorumError) -> None:
        self.error = copy(error)  # each caller needs its own traceback
        self.turn.set()


class Admission:
    """The waiters of one object in one event loop. The first few are admitted."""

    def __init__(self, capacity: int, ttl: float) -> None:
        self.loop = asyncio.get_running_loop()
        self._capacity_max = capacity
        self._capacity = self._capacity_max
        self._ttl = ttl
        self._checked_at = -inf
        self._reachable_at = -inf
        """The latest time at which the cluster counts as having been reachable."""
        self._leased_at = -inf
        """When a caller with a lease last left, with the lock or without it."""
        self._waiters: dict[_Waiter, None] = {}
        self._blocked: set[_Waiter] = set()
        """The admitted callers that have found the lock taken."""

    async def run[T](
        self, join: Callable[[Begin], Awaitable[T]], begin: Begin, is_holding: Callable[[], bool]
    ) -> T:
        """Wait for admission, and return the result of `join`, which waits in the cluster.

        `join` calls its argument when it finds the lock taken. `begin` starts the caller's timeout.
        `is_holding` returns whether the `Lock` object has a holder.
        """
        waiter = _Waiter(begin, self.loop.time())
        self._waiters[waiter] = None
        was_deferred = len(self._waiters) > self._capacity
        if len(self._blocked) >= self._capacity:
            # No join is in flight whose outcome would reveal an outage, so assume there is none.
            self._reachable_at = waiter.arrived_at
        try:
            while True:
                await self._wait_for_turn(waiter)
                had_leases = is_holding() or bool(self._blocked)
                joined_at = self.loop.time()
                try:
                    result = await join(lambda: self._block(waiter))
                except KvorumError as error:
                    if isinstance(error, Unavailable) and waiter not in self._blocked:
                        self._fail_in_outage(error, joined_at)
                        if not (was_deferred and self._waits_out_outage(waiter)):
                            raise
                        waiter.begin()
                        await asyncio.sleep(PAUSE_SECONDS)
                        continue
                    self._blocked.discard(waiter)
                    has_leases = had_leases or is_holding() or bool(self._blocked)
                    if not (has_leases and isinstance(error, LimitExceeded)):
                        for deferred in self._deferred():
                            deferred.fail(error)
                        raise
                else:
                    self._capacity = min(self._capacity + 1, self._capacity_max)
                    self._reachable_at = self._leased_at = self.loop.time()
                    return result
                # `LimitExceeded` may be due to the leases of this object's other callers, which
                # will free them. Instead of failing, wait and admit only one caller at a time, and
                # one more after each success.
                self._capacity = 1
                waiter.turn.clear()
                self._begin_deferred()
                await asyncio.sleep(PAUSE_SECONDS)
        finally:
            self._leave(waiter)

    async def _wait_for_turn(self, waiter: _Waiter) -> None:
        self._admit()
        if self._blocked and not waiter.turn.is_set():
            waiter.begin()
        await waiter.turn.wait()
        if waiter.error is not None:
            raise waiter.error

    def _admit(self) -> None:
        for waiter in islice(self._waiters, self._capacity):
            waiter.turn.set()

    def _leave(self, waiter: _Waiter) -> None:
        del self._waiters[waiter]
        if waiter in self._blocked:
            self._blocked.remove(waiter)
            self._leased_at = self.loop.time()
        if not self._waiters:
            self._capacity = self._capacity_max
        self._admit()

    def _block(self, waiter: _Waiter) -> None:
        waiter.begin()
        if not self._blocked:
            self._begin_deferred()
        self._reachable_at = self.loop.time()
        self._blocked.add(waiter)

    def _deferred(self) -> list[_Waiter]:
        return [waiter for waiter in self._waiters if not waiter.turn.is_set()]

    def _begin_deferred(self) -> None:
        for waiter in self._deferred():
            waiter.begin()

    def _waits_out_outage(self, waiter: _Waiter) -> bool:
        """Return whether `waiter` would still have a lease if it had not been deferred."""
        if waiter.arrived_at > self._reachable_at:  # it may have arrived during the outage
            return False
        return bool(self._blocked) or self.loop.time() < self._leased_at + self._ttl

    def _fail_in_outage(self, error: Unavailable, joined_at: float) -> None:
        """Fail the deferred callers that have waited as long as the join that raised `error`."""
        if self.loop.time() < self._checked_at + PAUSE_SECONDS:  # many joins fail together
            return
        for waiter in self._deferred():
            if waiter.arrived_at > joined_at + BURST_SECONDS:
                break
            if self._waits_out_outage(waiter):
                waiter.begin()
            else:
                waiter.fail(error)
        self._checked_at = self.loop.time()
