"""Mutants of queues. See ``consensus.py`` for the conventions."""

import pytest

from kvorum._kv.fences.enclosing import FencedBlock
from kvorum._recipes.queues.job import Job
from kvorum._recipes.queues.turns import Turn, Turns
from kvorum_proto.command_pb2 import StoredJob
from kvorum_proto.wire.queue_keys import HELD, PAUSED, SEEN
from kvorum_server.kv.commands.queues.commands import Queues
from kvorum_server.kv.commands.queues.jobs import Jobs
from kvorum_server.kv.commands.queues.search import JobSearch
from kvorum_server.kv.commands.queues.stored import StoredQueue


def _hide(patch: pytest.MonkeyPatch, owner: type, method: str, kind: bytes) -> None:
    """Make the keys under `kind` seem absent during `method`."""
    original, has = getattr(owner, method), StoredQueue.has

    def hiding(*arguments):
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(
                StoredQueue, "has", lambda self, key: not key.startswith(kind) and has(self, key)
            )
            return original(*arguments)

    patch.setattr(owner, method, hiding)


def merge_put_into_running_job(patch: pytest.MonkeyPatch) -> None:
    """A put with a key changes the job with that key although it is running."""
    _hide(patch, Jobs, "add", HELD)


def claim_while_paused(patch: pytest.MonkeyPatch) -> None:
    """Only the waiting query checks for a pause, so a busy consumer keeps claiming jobs."""
    _hide(patch, Queues, "claim", PAUSED)


def drop_value_of_later_put(patch: pytest.MonkeyPatch) -> None:
    """A pending job absorbs a put, but keeps its old value."""
    patch.setattr(Jobs, "_absorb", lambda *_: True)


def keep_follower_of_returned_job(patch: pytest.MonkeyPatch) -> None:
    """A job that returns is not merged with the job that follows it."""
    patch.setattr(Jobs, "merge", lambda *_: False)


def forget_key_of_finished_job(patch: pytest.MonkeyPatch) -> None:
    """Finishing a job forgets its remembered key, as removing it does."""
    original = Jobs._unlink_key

    def unlink_key(self, job, options):
        self._queue.delete(SEEN + options.key)
        original(self, job, options)

    patch.setattr(Jobs, "_unlink_key", unlink_key)


def end_batch_before_delayed_jobs(patch: pytest.MonkeyPatch) -> None:
    """A queue with only delayed jobs counts as empty."""
    check = JobSearch.check

    def without_leftovers(self, query, result):
        check(self, query, result)
        result.has_leftovers &= bool(StoredQueue(self._versions, query.queue).first(b"failed/"))

    first_due_ms = JobSearch._first_due_ms
    patch.setattr(JobSearch, "check", without_leftovers)
    patch.setattr(
        JobSearch, "_first_due_ms", lambda self, queue, at: at and first_due_ms(self, queue, at)
    )


def run_crashing_job_beside_others(patch: pytest.MonkeyPatch) -> None:
    """A job that must run alone does not wait for the other jobs of its worker."""

    async def exclusive(self):
        return Turn(self)

    patch.setattr(Turns, "exclusive", exclusive)


def leave_limited_job_unfenced(patch: pytest.MonkeyPatch) -> None:
    """A time limit does not make a job's block fence its writes."""
    subject = Job._subject.fget
    is_named = property(lambda self: subject(self) if self.group or self.key else b"")
    patch.setattr(Job, "_subject", is_named)


def unblock_failed_job(patch: pytest.MonkeyPatch) -> None:
    """Removing a job puts the first of its group in the line, even if that one is not blocked."""

    def unblock(self, job):
        if job and not (self._queue.options(job) or StoredJob()).follows:
            self._queue.put(b"line/job/" + job)
            self._queue.delete(b"line_delayed/" + job)

    patch.setattr(Jobs, "_unblock", unblock)


def leave_grouped_job_unfenced(patch: pytest.MonkeyPatch) -> None:
    """The block of a job in a group does not fence its writes."""
    original = FencedBlock.start

    def start(self, *arguments):
        original(self, *arguments)
        self.leave_context()

    patch.setattr(FencedBlock, "start", start)
