"""The timeout of a take never interrupts a claim."""

import asyncio
from contextlib import suppress

from kvorum import (
    DeadlineExceeded,
)
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import consume, states


def test_timeout_of_a_take_never_counts_a_delivery():
    async def race(kv, delay):
        """Return whether a job that is put after `delay` was taken in time."""
        queue = kv.queue(str(delay))
        taking = asyncio.create_task(consume(queue, timeout=0.02))
        await asyncio.sleep(delay)
        await queue.put("job")
        with suppress(DeadlineExceeded):
            return await taking == b"job"
        await asyncio.sleep(1)
        assert await states(queue) == [(b"job", "waiting", 0)]
        return False

    async def program(kv):
        assert {await race(kv, step * 0.0005) for step in range(80)} == {True, False}

    run_client(program)
