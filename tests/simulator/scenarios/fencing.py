"""Scenarios in which holders of locks and jobs stall or lose their leases just as they write."""

import asyncio
from functools import partial
from itertools import count

from tests.kit import fenced_work
from tests.simulator.checks.checkers import require

TTL = 1.0


class Fencing:
    """Read-then-write updates under a lock; no acknowledged update may be lost."""

    def __init__(self, run, *, is_fenced=True):
        self._run, self._generator = run, run.generator
        self._options = {"is_fenced": is_fenced, "ttl": TTL}
        self._names = map(str, count())
        self._updates, self._orders = [], []
        self._key = self._generator.choice(fenced_work.LISTS)

    async def act(self, kv, process):
        """Make one update."""
        name, style = next(self._names), self._generator.choice(("put", *fenced_work.STYLES))
        disturb = partial(self._disturb, kv, process, freeze_chance=0.9 if style == "put" else 0.1)
        await fenced_work.update(kv, self._key, name, style, disturb, **self._options)
        self._updates.append(name)

    async def _disturb(self, kv, process, lease, freeze_chance=0.2):
        if not process.faults_stopped and self._generator.random() < 0.2:
            await kv.revoke_lease(lease)
            await asyncio.sleep(self._generator.expovariate(1 / 0.2))
        self._run.maybe_freeze_after_prepare(process, freeze_chance)
        if self._generator.random() < 0.3:
            self._run.maybe_inject_fault(process, counts_time=False)

    async def check(self, kv):
        """Check that nothing was lost or doubled."""
        anomalies = await fenced_work.anomalies(kv, self._updates, self._orders)
        require(not anomalies, "; ".join(anomalies))


class Pipeline(Fencing):
    """Jobs pass through two queues; each must take effect exactly once."""

    async def act(self, kv, process):
        """Process a job, or add one if the chosen queue is empty."""
        stage = self._generator.choice(fenced_work.STAGES)
        if await kv.queue(stage).size():
            protocol = self._generator.choice(("2pc", "3pc"))
            disturb = partial(self._disturb, kv, process)
            await fenced_work.work(kv, stage, protocol, disturb, **self._options)
        else:
            name = next(self._names)
            await kv.queue("orders").put(name)
            self._orders.append(name)
