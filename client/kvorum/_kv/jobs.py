"""The interface through which a transaction finishes a job, without importing queues."""

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from kvorum._io.caller import Caller
from kvorum._kv.fence import Fence


@dataclass(slots=True)
class Completion:
    """The transactions that finish one delivery of a job."""

    keys: tuple[bytes, ...]
    """The keys to delete, in order."""
    transactions: int = 0
    """How many have committed or may commit. Unless this is 0, the exit of the job's `with` block
    does not delete the job.
    """
    is_committed: bool = False
    failure: BaseException | None = None
    """The error of the latest transaction, unless catching it counts as handling the job. If it is
    set, the exit of the job's `with` block returns the job to the queue.
    """


@runtime_checkable
class AnyJob(Protocol):
    """A `Job`."""

    def _completion(self, caller: Caller) -> tuple[Fence, Completion]: ...
