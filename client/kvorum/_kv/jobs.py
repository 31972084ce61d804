"""The interface through which a transaction finishes a job, without importing queues."""

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from kvorum._io.caller import Caller
from kvorum._kv.fences.enclosing import FencedBlock, State
from kvorum._kv.fences.fence import Fence


@dataclass(slots=True)
class Completion:
    """The transactions that finish one delivery of a job."""

    transactions: int = 0
    """How many have committed or may commit. Unless this is 0, the exit of the job's `with` block
    does not delete the job.
    """
    is_committed: bool = False
    failure: BaseException | None = None
    """The error of the latest transaction. The exit of the job's `with` block then returns the job
    to the queue, even if the application has caught that error.
    """
    block: FencedBlock | None = None
    """The default fence of the job's block, if it has one."""

    def set_state(self, state: State) -> None:
        """Make the block's other writes follow a commit, which releases the job."""
        if self.block is not None and self.block.state in (State.RUNNING, State.LEAVING):
            self.block.state = state


@runtime_checkable
class AnyJob(Protocol):
    """The part of `_recipes.queues.job.Job` that a transaction uses."""

    def _completion(self, caller: Caller) -> tuple[Fence, Completion]: ...
