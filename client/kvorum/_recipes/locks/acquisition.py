"""Wait for a lock, and report the waits that the caller's own process prolongs."""

import asyncio
from contextlib import nullcontext
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

from kvorum._errors import InvalidRequest, Locked
from kvorum._io.loop_thread import current_owner
from kvorum._io.user_warning import warn_application
from kvorum._kv.fences.fence import Fence
from kvorum._kv.fences.inherited import inherited_blocks
from kvorum._recipes.contender import PAUSE_SECONDS, Contender
from kvorum._recipes.locks import ownership
from kvorum._recipes.locks.hold import Hold
from kvorum._recipes.locks.owner import Owner
from kvorum._recipes.wait_timeout import Begin, WaitTimer
from kvorum._types import Duration

if TYPE_CHECKING:
    from kvorum._recipes.locks.lock import Lock

REPORT_SECONDS = 10.0
"""A holder in the same client causes a warning once it has delayed a caller for this long."""


class Acquisition:
    """One call that acquires `lock`, other than a re-entry."""

    __slots__ = ("_caller", "_client", "_is_block", "_lock")

    def __init__(self, lock: Lock, caller: Owner, *, is_block: bool) -> None:
        self._lock = lock
        self._client = lock._client
        self._caller = caller
        self._is_block = is_block

    async def run(self, *, blocking: bool, timeout: Duration | None) -> Contender | None:
        """Return the holder's contender, or None if it would have to wait but is not `blocking`."""
        lock = self._lock
        is_limited = not (self._is_block or lock._is_exclusive)
        with ownership.only_acquire(lock._state, lock._name) if is_limited else nullcontext():
            return await (self._wait(timeout) if blocking else self._try())

    async def _try(self) -> Contender | None:
        if self._is_obstructed():
            return None
        contender = await self._join(begin=None)
        return contender if contender is not None and await self._keep(contender) else None

    async def _wait(self, timeout: Duration | None) -> Contender:
        lock = self._lock
        waiting = lock._queue.prefix, current_owner()
        if waiting in self._client.waiting:
            raise InvalidRequest(
                f"this thread is already waiting for {lock._name}; it cannot acquire it twice "
                "concurrently"
            )
        holds = lock._competing_holds()
        deadlock = None
        if holds and lock._queue.excluded_by:
            deadlock = ownership.self_deadlock(holds, self._caller, lock._name)
        if deadlock and (timeout is None or lock._reentrant):
            raise InvalidRequest(deadlock)
        timer = WaitTimer(timeout, Locked, f"{lock._name} was held by others", deadlock)
        report = None
        if timeout is None:
            # A read lock can wait behind a writer that waits for an earlier read lock.
            holds += self._client.holds.under([lock._queue.prefix])
            if holds or _inherited_fences(lock):
                report = asyncio.get_running_loop().call_later(REPORT_SECONDS, self._report, holds)
        self._client.waiting.add(waiting)
        try:
            async with timer:
                return await self._take_turn(timer)
        finally:
            self._client.waiting.discard(waiting)
            if report is not None:
                report.cancel()

    async def _take_turn(self, timer: WaitTimer) -> Contender:
        lock = self._lock
        admission = lock._queue.admission(lock._ttl_ms)
        while True:
            while self._is_obstructed():
                timer.begin()
                await asyncio.sleep(PAUSE_SECONDS)
                self._client.leases.check_open()
            join = partial(self._join, timer=timer)
            contender = await admission.run(join, timer.begin, lock._state.is_holding)
            assert contender is not None, "a caller that waits gets the lock or an error"
            if await self._keep(contender):
                return contender
            if timer.has_expired():  # the last check of the wait has absorbed the cancellation
                raise asyncio.CancelledError

    async def _join(self, begin: Begin | None, timer: WaitTimer | None = None) -> Contender | None:
        lock = self._lock
        label = lock._label
        if label is None:
            label = self._client.caller.environment.process().encode(errors="replace")
        return await lock._queue.first(ttl_ms=lock._ttl_ms, value=label, begin=begin, timer=timer)

    async def _keep(self, contender: Contender) -> bool:
        """Return whether the object can take the new holder `contender`. Otherwise it leaves, so
        that a stuck caller in this process does not block other processes.
        """
        lock = self._lock
        if not (lock._is_exclusive and lock._state.holds):
            return True
        for other in lock._state.holds:
            # The earlier of two holders is lost, even if no renewal has shown that.
            earlier = min(other.contender, contender, key=attrgetter("token"))
            if earlier.is_held:
                earlier.lose()
        try:
            if contender.is_held and not self._is_obstructed():
                return True
            await contender.leave()
        except BaseException:
            contender.abandon()
            raise
        return False

    def _is_obstructed(self) -> bool:
        """Return whether another caller must first release its lost acquisition of the object."""
        lock = self._lock
        if not lock._is_exclusive:
            return False
        rival = ownership.rival_of(lock._state, self._caller, lock._name, is_block=self._is_block)
        if rival is None:
            return False
        now = self._client.leases.now()
        if rival.reported_at is None:
            rival.reported_at = now
        elif now >= rival.reported_at + REPORT_SECONDS:
            rival.reported_at = now
            warn_application(
                f"{lock._name} was lost but not released, so this object cannot be acquired; "
                "release it even after a loss, or use a new Lock object for each acquisition"
            )
        return True

    def _report(self, holds: list[Hold]) -> None:
        if any(hold.contender.is_held for hold in holds):
            holder = "the same client"
        elif _inherited_fences(self._lock):
            holder = "the 'kvorum' command around this process"
        else:
            return
        warn_application(
            f"a call has waited {REPORT_SECONDS:g} s for {self._lock._name}, which {holder} "
            "holds; if the holder waits for that call, they are deadlocked"
        )


def _inherited_fences(lock: Lock) -> list[Fence]:
    fences = (block.fence for block in inherited_blocks())
    return [fence for fence in fences if fence._key.startswith(lock._queue.prefix)]


async def is_held_by_parent(lock: Lock) -> bool:
    """Return whether an enclosing `kvorum lock` or `kvorum elect` still holds `lock`."""
    caller = lock._client.caller
    for fence in _inherited_fences(lock):
        holder = await lock.holder()
        is_same_cluster = fence._cluster == caller.dispatcher.cluster_id
        if is_same_cluster and holder is not None and holder.token == fence._token:
            return True
    return False
