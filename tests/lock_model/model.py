"""The model of a wait queue.

All idioms must behave alike, whether or not they share a lock object, with one exception: an object
has only one `acquire()` at a time.
"""

from concurrent.futures import Future
from contextvars import Context
from dataclasses import dataclass

from tests.lock_model.idioms import STATEMENT_IDIOMS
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
    is_disowned: bool = False
    """Whether `owned` has reported its loss, so that no other caller waits for its release."""

    def __repr__(self):
        return f"caller {self.number}"

    @property
    def is_statement(self):
        return self.idiom in STATEMENT_IDIOMS

    @property
    def is_owner(self):
        """Whether the body runs in the thread or task that acquired the lock."""
        return not self.idiom.endswith("dependency")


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
        self.obstructed = []
        """The callers that wait outside the queue for the release of a lost `acquire()`."""
        self.helpers = []
        self.deposits = 0

    def admits(self, mode, ahead):
        if mode == "read":
            return all(caller.mode == "read" for caller in ahead)
        return len(ahead) < self.capacity

    def acquirer(self, lock, callers):
        """Return the one of `callers` that uses the `acquire()` of the object `lock`, or None."""
        users = (caller for caller in callers if caller.lock is lock and not caller.is_statement)
        return next((user for user in users if not user.is_disowned), None)

    def obstacle(self, caller):
        """Return the lost caller whose release `caller` must wait for, or None."""
        return None if caller.is_statement else self.acquirer(caller.lock, self.lost)

    def settle(self):
        """Let each obstructed caller pass its turn, so that it does not block other processes."""
        while caller := next(filter(self.obstacle, self.holders), None):
            self.queue.remove(caller)
            self.obstructed.append(caller)
            caller.lease = 0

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
        return self.queue + self.lost + self.obstructed
