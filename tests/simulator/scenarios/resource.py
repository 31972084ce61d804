"""An external resource that a lock protects and that checks the lock's guarantees.

A holder *enters* after it acquires the lock, writes, and *leaves* before it releases the lock. A
write takes time and completes even if its process is paused or killed. As the documentation
recommends, the resource rejects a fencing token older than one it has seen.

The resource also tracks its holders and raises Violation in these cases:

* A token is issued twice, or a later holder has a smaller token. Tokens must increase in the order
  in which the waiters arrived.
* A process has entered, and an earlier holder does not know that it lost the lock. Paused
  holders are exempt. If clocks drift, only the tokens are checked.
"""

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.simulator.clients.process import Process
from tests.simulator.world.scheduler import MILLISECOND, Action, Scheduler

CHECK_INTERVAL = 10 * MILLISECOND


@dataclass(frozen=True, slots=True)
class Holder:
    """A current holder. `is_lost` returns whether its lock is known to be lost."""

    process: Process
    token: int
    is_lost: Callable[[], bool]


class Resource:
    """A fenced resource. Mutual exclusion is checked only if `clocks_agree` is set."""

    def __init__(
        self, name: str, scheduler: Scheduler, generator: random.Random, *, clocks_agree: bool
    ) -> None:
        self.name = name
        self.accepted = 0
        self.rejected = 0
        self._scheduler = scheduler
        self._generator = generator
        self._clocks_agree = clocks_agree
        self._inside: list[Holder] = []
        self._entered = 0
        """The highest fencing token of any lock holder that has used this resource."""
        self._written = 0
        """The highest fencing token of any write that this resource has accepted."""

    @contextmanager
    def hold(self, process: Process, token: int, is_lost: Callable[[], bool]) -> Iterator[None]:
        """Register `process` as a holder for the duration of the block."""
        enters = f"{process.name} enters {self.name} with token {token}"
        process.require(not is_lost(), f"{enters}, but its lock is already lost")
        process.require(token > self._entered, f"{enters} after the newer token {self._entered}")
        process.note(f"enters {self.name} with token {token}")
        self._entered = token
        for former in self._inside if self._clocks_agree else ():
            self._check_former_holder(former, token)
        holder = Holder(process, token, is_lost)
        self._inside.append(holder)
        try:
            yield
        finally:
            self._inside.remove(holder)
            process.note(f"leaves {self.name}{', which it has lost' if is_lost() else ''}")

    async def write(self, token: int) -> bool:
        """Write with `token`. Return False if the resource has seen a newer token."""
        for holder in self._inside if self._clocks_agree else ():
            self._require_notified(holder)
        response: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def arrive() -> None:
            is_valid = token >= self._written
            self._written = max(token, self._written)
            self.accepted += is_valid
            self.rejected += not is_valid
            self._later(lambda: _resolve(response, is_valid))

        self._later(arrive)
        return await response

    def _check_former_holder(self, holder: Holder, token: int) -> None:
        """Check `holder` periodically while `token` is the newest, because it may wake any time."""
        if token == self._entered and holder in self._inside and holder.process.alive:
            self._require_notified(holder)
            self._scheduler.after(CHECK_INTERVAL, lambda: self._check_former_holder(holder, token))

    def _require_notified(self, holder: Holder) -> None:
        holder.process.require(
            holder.token == self._entered or not holder.process.is_awake or holder.is_lost(),
            f"token {self._entered} has entered {self.name}, but {holder.process.name} was not "
            f"notified that it lost token {holder.token}",
        )

    def _later(self, action: Action) -> None:
        self._scheduler.after(int(self._generator.expovariate(1 / MILLISECOND)), action)


def _resolve(waiting: asyncio.Future[bool], is_valid: bool) -> None:
    if not waiting.done():
        waiting.set_result(is_valid)
