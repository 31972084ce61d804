"""A scenario in which all processes compete for one lock and write with its fencing token.

Each holder also reenters the lock, and some waiters time out. Meanwhile leaders fail, and processes
are paused, partitioned, killed and cancelled, especially just after acquiring the lock. Most TTLs
are short enough for the lock to expire before its holder recovers.
"""

import asyncio

from kvorum._client import AsyncClient
from kvorum._recipes.locks.lock import Lock
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

TTL = 1.0
TTLS = (0.2, 0.4, TTL)
NAME = "setup"


class Locking:
    """A scenario in which clients compete for one lock and write to a resource that it protects."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._maybe_inject_fault = run.maybe_inject_fault
        self._maybe_suspend = run.maybe_suspend
        self._resource = run.resource(NAME)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Acquire the lock, reenter it, and keep writing after the inner release."""
        timeout = None if process.faults_stopped else self._generator.choice((None, 0.1, 3.0))
        ttl = TTL if process.faults_stopped else self._generator.choice(TTLS)
        if self._generator.random() < 0.2:
            await self._poll(kv.lock(NAME, ttl=ttl), process)
        async with kv.lock(NAME, ttl=ttl, timeout=timeout, reentrant=True) as lock:
            with self._resource.hold(process, lock.token, lock.lost.is_set):
                steps, step_mean = self._generator.randrange(4), 0.05
                # Only with a long TTL does a holder wake up long before its next renewal.
                is_suspended = ttl == TTL and self._maybe_suspend(process, 0.5)
                if is_suspended or self._maybe_inject_fault(process):
                    steps, step_mean = 4, ttl / 2  # work for longer than the TTL
                async with lock:
                    await self._resource.write(lock.token)
                for _ in range(steps):
                    await asyncio.sleep(self._generator.expovariate(1 / step_mean))
                    await self._resource.write(lock.token)

    async def _poll(self, lock: Lock, process: Process) -> None:
        """Try the lock twice, because a try after a failure starts with a read."""
        if await lock.try_acquire() or await lock.try_acquire():
            try:
                with self._resource.hold(process, lock.token, lock.lost.is_set):
                    await self._resource.write(lock.token)
            finally:
                await lock.release()

    async def check(self, kv: AsyncClient) -> None:
        """Acquire the lock once more, and check that no write had a higher fencing token."""
        lock = kv.lock(NAME, ttl=TTL)
        require(await lock.try_acquire(), "all processes have exited, but the lock is still held")
        require(await self._resource.write(lock.token), "the final token is not the highest")
        await lock.release()
