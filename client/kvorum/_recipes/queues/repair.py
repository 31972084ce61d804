"""Remove and retry the jobs of a queue.

Each change is one conditional txn for one job, so producers and consumers can keep running.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from kvorum._core.results import LEASE_REVOKE
from kvorum._errors import KvorumError
from kvorum._io.caller import first_error, mark_partial
from kvorum._kv.fencing import Fencing
from kvorum._operations import Compare, Delete, Field, Get, Operation, RecipeKey
from kvorum._recipes.queues.info import JobState
from kvorum._recipes.queues.inspection import Inspection
from kvorum._types import DeleteResult, Item
from kvorum_proto.command_pb2 import CommandBatch
from kvorum_proto.wire.queue_keys import DIGITS, NEVER

CHANGED_PAGE_JOBS = 256


@dataclass(frozen=True)
class Repair(Inspection):
    """The changes of one call on a queue."""

    fencing: Fencing | None = None

    async def remove(self, job: bytes, state: JobState | None = None) -> bool:
        """Delete `job` if it is in `state` (None matches any). Return whether it was deleted."""
        keys = self.keys
        deletes = [Delete(key) for key in (*keys.of_running(job), keys.failed + job)]
        is_in_state = [] if state is None else self._conditions(job, state)
        # The name of a delayed job's key under `later/` contains its due time, which is not known
        # yet. The first txn assumes that the job is not delayed, and otherwise reads the due time.
        delayed: Item | None = None
        while True:
            revision = 0 if delayed is None else delayed.mod_revision
            then: list[Operation] = [Get(keys.held + job), *deletes]
            if delayed is not None:
                then += [Delete(keys.delayed + job), Delete(self._later_key(job, delayed))]
            result = await self.client.txn(
                when=[*is_in_state, Field("mod_revision", keys.delayed + job) == revision],
                then=then,
                otherwise=[Get(keys.delayed + job)],
                holding=self.fencing,
                timeout=self.timeout,
            )
            if result.succeeded:
                claim, *deletions = result.results
                if isinstance(claim, Item):
                    await self._revoke(claim.lease)
                # The job may have lost some of its keys, so any one shows that it existed.
                return any(isinstance(one, DeleteResult) and one.deleted for one in deletions)
            (found,) = result.results
            delayed = found if isinstance(found, Item) else None
            if revision == (0 if delayed is None else delayed.mod_revision):
                return False  # the assumption was right, so the job is not in `state`

    async def _revoke(self, lease: int) -> None:
        """Revoke the lease of a removed job, so that the next renewal reveals the loss."""
        batch = CommandBatch()
        batch.submissions.add().lease_revoke.lease = lease
        # The lease may have ended or belong to another user. The job has been removed regardless,
        # and its consumer notices that when it finishes the job.
        with suppress(KvorumError):
            await self.client.caller.command_on(self.keys.job, batch, LEASE_REVOKE, self.timeout)

    def _conditions(self, job: bytes, state: JobState) -> list[Compare]:
        def exists(prefix: RecipeKey) -> Compare:
            return Field("version", prefix + job) > 0

        keys = self.keys
        match state:
            case "waiting":
                return [exists(keys.job), Field("version", keys.held + job) == 0]
            case "running":
                return [exists(keys.held)]
            case "delayed":
                return [Field("value", keys.delayed + job) != NEVER]
            case "blocked":
                return [Field("value", keys.delayed + job) == NEVER]
            case "failed":
                return [exists(keys.failed)]

    def _later_key(self, job: bytes, delayed: Item) -> RecipeKey:
        return self.keys.later_key(job, delayed.value[:DIGITS])

    async def revive(self, job: bytes) -> bool:
        """Move a failed `job` to the line. Return whether the job was moved."""
        result = await self.client.txn(
            when=self._conditions(job, "failed"),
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

    async def change_all(
        self, state: JobState | None, change: Callable[[bytes], Awaitable[bool]]
    ) -> int:
        """Call `change` for each job in `state`, and return how often it returned True.

        `change` must check the state itself, because `_ids` may also yield jobs in other states.
        """
        changed = 0
        # Removing a waiting job unblocks its successor, which must stay.
        async for jobs in self._ids(state, CHANGED_PAGE_JOBS, follows_changes=False):
            outcomes = await asyncio.gather(*map(change, jobs), return_exceptions=True)
            changed += outcomes.count(True)
            if errors := [error for error in outcomes if isinstance(error, BaseException)]:
                error = first_error(errors)
                if changed:
                    mark_partial(error)
                raise error
        return changed
