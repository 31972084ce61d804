"""Changing a key without a lock: read it, compute, and write if nobody was faster.

After a conflict comes a random pause that grows, and then another read: what was read before the
pause would be old. Tasks of one client take turns at a key and do not conflict. An attempt whose
outcome is unknown ends the update, for trying again might apply the change twice, and reading the
value cannot tell who wrote it.

A function that answers nothing has often just forgotten to. So None means "leave it as it is" and
not "delete it"; a conditional delete is a txn.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from kvorum._blocking import Blocking, attribute, blocking
from kvorum._errors import Conflict, DeadlineExceeded, InvalidRequest
from kvorum._io.commit_budget import CommitBudget
from kvorum._io.loop_thread import current_owner
from kvorum._kv.key_value import exchange, is_still
from kvorum._operations import as_bytes, as_key
from kvorum._recipes.client import RecipeClient, Turn
from kvorum._types import Bytes, Item

ATTEMPTS_MAX = 100

Change: TypeAlias = Callable[[bytes | None], Bytes | Awaitable[Bytes | None] | None]
"""From the value of a key (None: it is absent) to its next one (None: leave it as it is)."""


class Optimistic:
    """One key that is changed without a lock, and figures on how that goes.

    ``attempts`` and ``conflicts`` count what all updates of this object took. When a good part of
    the attempts are conflicts, a lock wastes less, and for a number ``increment`` wastes nothing.

    Example::

        profile = kv.optimistic("profile/7")
        await profile.update(lambda old: (old or b"") + b"x")
        assert (profile.attempts, profile.conflicts) == (1, 0)
    """

    __module__ = "kvorum"

    def __init__(self, client: RecipeClient, key: Bytes, attempts_max: int) -> None:
        self._client = client
        self._key = as_key(key)
        if attempts_max < 1:
            raise InvalidRequest(f"attempts_max is {attempts_max}; it must be at least 1")
        self._attempts_max = attempts_max
        self._attempts = self._conflicts = 0

    @property
    def attempts(self) -> int:
        """How often a new value was sent."""
        return self._attempts

    @property
    def conflicts(self) -> int:
        """How often that was in vain, because another client had written the key."""
        return self._conflicts

    async def update(self, function: Change, *, timeout: float | None = None) -> Item | None:
        """Changes the value to what ``function`` makes of it; see :meth:`AsyncClient.update`."""
        began = asyncio.get_running_loop().time()
        budget = CommitBudget(self._client.caller.seconds(timeout))
        turn = self._client.turns.setdefault(self._key, Turn())
        owner = current_owner()
        if turn.owner is owner:
            raise InvalidRequest(f"{self._key!r} is being updated by the same thread or task")
        try:
            async with asyncio.timeout_at(budget.deadline):
                await turn.lock.acquire()
        except TimeoutError:
            raise self._late() from None
        turn.owner = owner
        try:
            return await self._update(turn, function, began, budget)
        finally:
            turn.owner = None
            turn.lock.release()

    async def _update(
        self, turn: Turn, function: Change, began: float, budget: CommitBudget
    ) -> Item | None:
        loop, deadline = asyncio.get_running_loop(), budget.deadline
        for attempt in range(self._attempts_max):
            if attempt:
                await self._client.caller.back_off(attempt, self._rest(deadline))
            if attempt or turn.since < began:
                await self._read(turn, deadline)
            answer = function(None if turn.item is None else turn.item.value)
            value = await answer if inspect.isawaitable(answer) else answer
            if value is None:
                return turn.item
            if budget.is_exhausted:
                raise self._late()
            sent_at = loop.time()
            try:
                return await self._write(turn, as_bytes(value, "the new value"), deadline)
            except Conflict as conflict:
                budget.record_failure(loop.time() - sent_at)
                last = conflict
        raise Conflict(
            f"others changed {self._key!r} during each of {self._attempts_max} attempts",
            last.current,
        )

    async def _read(self, turn: Turn, deadline: float) -> None:
        now = asyncio.get_running_loop().time()
        turn.item = await self._client.get(self._key, timeout=self._rest(deadline))
        turn.since = now

    async def _write(self, turn: Turn, value: bytes, deadline: float) -> Item:
        """Writes the next value of what was seen last; the key keeps its lease."""
        item, now = turn.item, asyncio.get_running_loop().time()
        lease = 0 if item is None else item.lease
        condition, timeout = is_still(self._key, item), self._rest(deadline)
        self._attempts += 1
        try:
            revision = await exchange(
                self._client.caller, self._key, value, condition, timeout, keep_lease=bool(lease)
            )
        except Conflict:
            self._conflicts += 1
            raise
        created, version = (revision, 0) if item is None else (item.create_revision, item.version)
        written = Item(self._key, value, created, revision, version + 1, lease)
        turn.item, turn.since = written, now
        return written

    def _rest(self, deadline: float) -> float:
        """The seconds that are left for the next step."""
        seconds = deadline - asyncio.get_running_loop().time()
        if seconds <= 0:
            raise self._late()
        return seconds

    def _late(self) -> DeadlineExceeded:
        return DeadlineExceeded(f"time ran out while others were changing {self._key!r}")


class BlockingOptimistic(Blocking[Optimistic]):
    """An Optimistic for threads; see there."""

    __module__ = "kvorum"

    attempts = attribute(Optimistic.attempts)
    conflicts = attribute(Optimistic.conflicts)
    update = blocking(Optimistic.update)
