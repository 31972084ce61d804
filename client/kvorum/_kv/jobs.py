"""The interface between transactions and queues, which do not import each other."""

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
    """The number that have committed or may commit. If any, the job's block does not finish it."""
    is_committed: bool = False


@runtime_checkable
class AnyQueue(Protocol):
    """A `Queue`."""

    def _appends(self, caller: Caller, value: bytes) -> list[tuple[bytes, bytes]]: ...


@runtime_checkable
class AnyJob(Protocol):
    """A `Job`."""

    def _completion(self, caller: Caller) -> tuple[Fence, Completion]: ...
