"""Remove the jobs of a queue, while its producers and consumers keep running.

A *run* is a list of jobs with no other job between them. One conditional txn deletes a run with
range deletes. If that fails, for example because a job has changed its state, the run is split.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from kvorum._core.results import LEASE_REVOKE
from kvorum._errors import KvorumError, LimitExceeded, RangeTooLarge
from kvorum._kv.fencing import Fencing
from kvorum._operations import Compare, Delete, DeleteRange, Field, RecipeKey, Scan
from kvorum._recipes.queues.info import JobState
from kvorum._recipes.queues.inspection import Inspection
from kvorum._recipes.queues.repair import CHANGED_PAGE_JOBS, change_each
from kvorum._types import DeleteRangeResult, DeleteResult, ScanResult, TxnResult
from kvorum_proto.command_pb2 import CommandBatch, Range
from kvorum_proto.wire.queue_keys import DIGITS, NEVER

Run = list[bytes]


@dataclass(frozen=True)
class Removal(Inspection):
    """The removals of one call on a queue."""

    fencing: Fencing | None = None
    state: JobState | None = None
    """The state of the jobs to remove. None matches any."""

    async def clear(self) -> int:
        """Delete the jobs that are in the queue now, and return their number."""
        removed = 0
        # Removing a waiting job unblocks its successor, which must stay.
        async for jobs in self._ids(self.state, CHANGED_PAGE_JOBS, follows_changes=False):
            runs = await self._runs(jobs) if jobs else []
            while runs:
                counts = await change_each(self.remove, runs, is_partial=removed > 0)
                removed += sum(filter(None, counts))
                failed = [run for run, count in zip(runs, counts, strict=True) if count is None]
                runs = [half for run in failed for half in _halves(run)]
        return removed

    async def _runs(self, jobs: list[bytes]) -> list[Run]:
        if self.state is None:
            return [jobs]
        start, end = _span(self.keys.payload, jobs)
        # The jobs beyond the limit become runs of one. They are far apart from each other anyway.
        read = Range(key=start, range_end=end, limit=2 * CHANGED_PAGE_JOBS, keys_only=True)
        (page,) = await self._read([read])
        stored = [item.key[-DIGITS:] for item in page.items]
        predecessors = dict(zip(stored[1:], stored, strict=False))
        runs: list[Run] = []
        for job in jobs:
            if runs and predecessors.get(job) == runs[-1][-1]:
                runs[-1].append(job)
            else:
                runs.append([job])
        return runs

    async def remove(self, run: Run) -> int | None:
        """Delete `run`, and return the number of deleted jobs. Return None if nothing was deleted
        and the run must be split, which never happens to a single job.
        """
        try:
            return await self._remove(run)
        except LimitExceeded, RangeTooLarge:
            if len(run) == 1:
                raise
            return None

    async def _remove(self, run: Run) -> int | None:
        # Delayed jobs and jobs with options have keys outside the run's ranges. The first txn
        # assumes that there are no such jobs, and otherwise reads them.
        known_revision = 0
        deletes: list[Delete] = []
        while not (result := await self._txn(run, deletes, known_revision)).succeeded:
            delayed, options = cast("tuple[ScanResult, ScanResult]", result.results)
            if all(item.mod_revision <= known_revision for item in delayed.items + options.items):
                return 0 if len(run) == 1 else None  # a job is not in `state`
            # Consumers could delay another job of a long run before each attempt.
            if len(run) > 1 and (known_revision or delayed.more or options.more):
                return None
            known_revision = result.revision
            deletes = self._single_deletes(delayed, options)
        claims, *deletions = result.results
        await change_each(self._revoke, [claim.lease for claim in cast("ScanResult", claims).items])
        counts = [cast("DeleteResult | DeleteRangeResult", one).deleted for one in deletions]
        in_line, delayed_jobs, failed, *other_keys = counts[len(deletes) :]
        # A job may have lost its state key, so any other key shows that it existed.
        return max(in_line + delayed_jobs + failed, *other_keys, int(any(counts)))

    async def _txn(self, run: Run, deletes: list[Delete], known_revision: int) -> TxnResult:
        keys = self.keys
        deleted = keys.job, keys.delayed, keys.failed, keys.payload, keys.deliveries, keys.held
        known = keys.delayed, keys.options
        return await self.client.txn(
            when=[
                *self._is_in_state(run),
                *(_field("mod_revision", prefix, run) < known_revision + 1 for prefix in known),
            ],
            then=[_scan(keys.held, run), *deletes, *(_delete(prefix, run) for prefix in deleted)],
            otherwise=[_scan(prefix, run) for prefix in known],
            holding=self.fencing,
            timeout=self.timeout,
        )

    def _is_in_state(self, run: Run) -> list[Compare]:
        def absent(*prefixes: RecipeKey) -> list[Compare]:
            return [_field("create_revision", prefix, run) == 0 for prefix in prefixes]

        keys = self.keys
        due = _field("value", keys.delayed, run)
        match self.state:
            case None:
                return []
            case "waiting":
                return absent(keys.held, keys.delayed, keys.failed)
            case "running":
                return [Field("version", keys.held + job) > 0 for job in run]
            case "delayed":
                return [due != NEVER, *absent(keys.job, keys.failed)]
            case "blocked":
                return [due == NEVER, *absent(keys.job, keys.failed)]
            case "failed":
                return absent(keys.job, keys.delayed)

    def _single_deletes(self, delayed: ScanResult, options: ScanResult) -> list[Delete]:
        """Return the deletes that the range deletes cannot replace."""
        keys = self.keys
        later = [
            keys.later_key(item.key[-DIGITS:], item.value[:DIGITS])
            for item in delayed.items
            if item.value != NEVER
        ]
        # A node deletes a job's options, and unblocks its group, only for a single delete.
        payloads = [keys.payload + item.key[-DIGITS:] for item in options.items]
        return [Delete(key) for key in (*later, *payloads)]

    async def _revoke(self, lease: int) -> None:
        """Revoke the lease of a removed job, so that the next renewal reveals the loss."""
        batch = CommandBatch()
        batch.submissions.add().lease_revoke.lease = lease
        # The lease may have ended or belong to another user. The job has been removed regardless,
        # and its consumer notices that when it finishes the job.
        with suppress(KvorumError):
            await self.client.caller.command_on(self.keys.job, batch, LEASE_REVOKE, self.timeout)


def _span(prefix: RecipeKey, run: Run) -> tuple[RecipeKey, RecipeKey]:
    """Return the range of the keys under `prefix` that belong to `run`."""
    return prefix + run[0], prefix + run[-1] + b"\x00"


def _scan(prefix: RecipeKey, run: Run) -> Scan:
    start, end = _span(prefix, run)
    return Scan(start=start, end=end)


# A single job avoids ranges, because a txn that compares or deletes one needs its own log entry.


def _field(name: str, prefix: RecipeKey, run: Run) -> Field:
    start, end = _span(prefix, run)
    return Field(name, start, end if len(run) > 1 else None)


def _delete(prefix: RecipeKey, run: Run) -> Delete | DeleteRange:
    start, end = _span(prefix, run)
    return DeleteRange(start=start, end=end) if len(run) > 1 else Delete(start)


def _halves(run: Run) -> tuple[Run, Run]:
    middle = len(run) // 2
    return run[:middle], run[middle:]
