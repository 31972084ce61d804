"""The model of a wait queue.

It knows neither the idiom of a caller nor whether it shares its lock object, so all must behave
alike.
"""

from concurrent.futures import Future
from contextvars import Context
from dataclasses import dataclass

from tests.lock_model.runtimes import Body

PERMITS = 2


@dataclass(eq=False)
class Caller:
    """A thread or task of the program."""

    number: int
    idiom: str
    mode: str
    lock: object
    body: Body
    done: Future
    lease: int = 0
    balance: int | None = None
    """The value that the caller has read under the lock."""
    may_skip_release: bool = False
    """Whether `owned` may have reported a loss, after which an `acquire` is not a re-entry."""
    resumed_through: str | None = None
    """How the caller last acquired the lock again after a release inside its block."""

    def __repr__(self):
        return f"caller {self.number}"

    @property
    def is_owner(self):
        """Whether the body runs in the thread or task that acquired the lock."""
        return not self.idiom.endswith("dependency") and self.resumed_through in (None, "direct")


@dataclass(eq=False)
class Helper:
    """A thread or task that writes for one acquisition, and may outlive it."""

    description: str
    lease: int
    context: Context
    holding: object
    is_entitled: bool
    """Whether its writes must succeed during the acquisition. Afterwards, they must fail."""

    def __repr__(self):
        return self.description


class Model:
    def __init__(self, kind):
        self.capacity = PERMITS if kind == "permit" else 1
        self.queue = []
        """The callers that hold the lock or wait for it, in the order of their requests."""
        self.lost = []
        """The callers that are still in their bodies after losing the lock."""
        self.helpers = []
        self.deposits = 0

    def admits(self, mode, ahead):
        if mode == "read":
            return all(caller.mode == "read" for caller in ahead)
        return len(ahead) < self.capacity

    @property
    def holders(self):
        queue = self.queue
        return [caller for at, caller in enumerate(queue) if self.admits(caller.mode, queue[:at])]

    @property
    def waiters(self):
        return self.queue[len(self.holders) :]

    @property
    def inside(self):
        return self.holders + self.lost

    @property
    def callers(self):
        return self.queue + self.lost
