"""The results of inspecting queues and their jobs."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, get_args

from kvorum._errors import InvalidRequest
from kvorum._types.keys import decode_value

JobState = Literal["waiting", "running", "delayed", "blocked", "failed"]


def check_state(state: JobState | None) -> None:
    if state is not None and state not in get_args(JobState):
        raise InvalidRequest(
            f"state is {state!r}; it must be 'waiting', 'running', 'delayed', 'blocked', 'failed' "
            "or None"
        )


def decode_job[T](job_id: int, value: bytes, decode: Callable[[bytes], T]) -> T:
    return decode_value(b"", value, decode, subject=f"job {job_id}")


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A job that is in a queue.

    Returned by `Queue.jobs` and `Queue.job`; users do not construct it.

    Attributes:
        id: The id that `Queue.put` returned.
        state: "waiting", "running", "delayed", "failed", or "blocked" behind an earlier job of its
            group or key.
        value: The job's payload, or empty if that is lost.
        deliveries: The number of deliveries so far that count toward `deliveries_max`.
        error: The last error of a delayed or failed job, or None. If the job has lost its payload
            or its state, this names the loss.
        due: When a delayed job is due, in Unix seconds, or None.
        lease: The id of the lease with which a consumer holds a running job, or 0.
        worker: The host and process that hold a running job, or in which `error` was raised. None
            if that is unknown.
        failed_at: When `error` was recorded, in Unix seconds, or None.
        age: The seconds since a running job was taken, or None.
        is_older: Whether `age` is only a lower bound, because the history has been compacted.
        group: The job's group, or None.
        key: The job's key, or None.
    """

    id: int
    state: JobState
    value: bytes
    deliveries: int
    error: str | None
    due: float | None
    lease: int
    worker: str | None = None
    failed_at: float | None = None
    age: float | None = None
    is_older: bool = False
    group: bytes | None = None
    key: bytes | None = None

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `DecodeError` if it is not valid UTF-8."""
        return decode_job(self.id, self.value, bytes.decode)

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            DecodeError: The value is not valid JSON.

        Example::

            resizes = kv.queue("resizes")
            job = await resizes.job(await resizes.put('{"width": 80}'))
            assert job.json() == {"width": 80}
        """
        return decode_job(self.id, self.value, json.loads)


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """The number of a queue's jobs in each state.

    Returned by `Queue.counts`; users do not construct it.

    Attributes:
        waiting: The jobs that a consumer can take now, unless the queue is paused.
        running: The jobs that consumers hold.
        delayed: The jobs that are not due yet, and due jobs for which no consumer has checked yet.
        failed: The jobs that are not delivered again, because they have reached `deliveries_max`
            or a consumer has found their payload lost.
        consumers: The consumers that are waiting for a job.
        blocked: The jobs that wait for an earlier job of their group or key.
        halted: The groups that have a failed job, and do not continue until that is retried or
            removed.
        paused: Whether the queue is paused.
    """

    waiting: int
    running: int
    delayed: int
    failed: int
    consumers: int
    blocked: int = 0
    halted: int = 0
    paused: bool = False


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """A queue that has jobs or remembered keys, or is paused.

    Returned by `AsyncClient.queues`; users do not construct it.

    Attributes:
        name: The name, without the client's namespace.
        counts: The number of jobs in each state.
        age: The seconds since the oldest waiting, running or due job became available. Blocked
            jobs count too, unless a group is halted. None if there is no such job, or if its age
            is unknown.
        is_older: Whether `age` is only a lower bound, because the history has been compacted.
    """

    name: bytes
    counts: QueueCounts
    age: float | None
    is_older: bool
