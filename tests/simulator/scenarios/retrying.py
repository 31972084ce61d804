"""A queue scenario with delayed, failing and removed jobs, under wrong clocks."""

import asyncio
from functools import partial

from tests.kit import retried_work
from tests.simulator.checks.checkers import require

TTL = 1.0
CLOCK_ERRORS = (0, 0, 0, -2, 2, -86_400, 86_400)


class Retrying:
    """Every job must end exactly once: as finished, failed or removed."""

    def __init__(self, run):
        self._run = run
        self._generator = run.generator
        self._ledger = retried_work.Ledger()

    async def act(self, kv, process):
        """Add, process or repair a job, after possibly changing the clock of a node."""
        generator = self._generator
        if generator.random() < 0.1:
            node = generator.choice(self._run.setup.cluster.members)
            node.wall_offset = generator.choice(CLOCK_ERRORS)
        stage = generator.choice(retried_work.STAGES)
        if generator.random() < 0.15:
            await self._ledger.repair(kv, generator)
        elif generator.random() < 0.8 and await kv.queue(stage).size():
            protocol = generator.choice(("2pc", "3pc"))
            disturb = partial(self._disturb, process)
            timeout = generator.choice((0, 0.1, 1))
            try:
                await retried_work.work(kv, stage, protocol, disturb, ttl=TTL, timeout=timeout)
            except TimeoutError as error:
                if "no job arrived" not in str(error):
                    raise
        else:
            await self._ledger.order(kv, generator)

    async def _disturb(self, process):
        self._run.maybe_inject_fault(process)
        await asyncio.sleep(self._generator.expovariate(1 / 0.02))

    async def check(self, kv):
        """Drain the queues, and account for every job."""
        anomalies = await self._ledger.anomalies(kv)
        require(not anomalies, "; ".join(anomalies))
