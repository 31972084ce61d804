"""Retry the jobs of a queue.

Each change is one conditional txn for one job, so producers and consumers can keep running.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from kvorum._io.caller import first_error, mark_partial
from kvorum._kv.fencing import Fencing
from kvorum._operations import Field
from kvorum._recipes.queues.inspection import Inspection
from kvorum_proto.wire.queue_keys import DIGITS, NEVER

CHANGED_PAGE_JOBS = 500


@dataclass(frozen=True)
class Repair(Inspection):
    """The changes of one call on a queue."""

    fencing: Fencing | None = None

    async def revive(self, job: bytes) -> bool:
        """Move a failed `job` to the line. Return whether the job was moved."""
        result = await self.client.txn(
            when=[Field("version", self.keys.failed + job) > 0],
            then=self.keys.revive(job),
            holding=self.fencing,
            timeout=self.timeout,
        )
        return result.succeeded

    async def reinstate(self, job: bytes) -> bool:
        """Move a `job` without a state key to the line. Return whether the job was moved."""
        keys = self.keys
        state_keys = keys.job + job, keys.delayed + job, keys.failed + job
        result = await self.client.txn(
            when=[
                Field("version", keys.payload + job) > 0,
                *(Field("version", key) == 0 for key in state_keys),
            ],
            then=keys.revive(job),
            holding=self.fencing,
            timeout=self.timeout,
        )
        return result.succeeded

    async def hasten(self, job: bytes) -> bool:
        """Move a delayed `job` to the line. Return whether the job was moved."""
        key = self.keys.delayed + job
        delayed = await self.client.get(key, timeout=self.timeout)
        if delayed is None or delayed.value == NEVER:
            return False
        result = await self.client.txn(
            when=[Field("mod_revision", key) == delayed.mod_revision],
            then=self.keys.promote(job, delayed.value[:DIGITS]),
            holding=self.fencing,
            timeout=self.timeout,
        )
        return result.succeeded

    async def revive_all(self) -> int:
        """Move all failed jobs to the line, and return their number."""
        revived = 0
        async for jobs in self._ids("failed", CHANGED_PAGE_JOBS):
            revived += sum(await change_each(self.revive, jobs, is_partial=revived > 0))
        return revived


async def change_each[T, R](
    change: Callable[[T], Awaitable[R]], targets: Iterable[T], *, is_partial: bool = False
) -> list[R]:
    """Run `change` for all `targets` concurrently, and wait for all before raising an error.

    A true result means that `change` has written, and so does `is_partial` for the call so far.
    """
    outcomes = await asyncio.gather(*map(change, targets), return_exceptions=True)
    results = [outcome for outcome in outcomes if not isinstance(outcome, BaseException)]
    if errors := [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
        error = first_error(errors)
        if is_partial or any(results):
            mark_partial(error)
        raise error
    return results
