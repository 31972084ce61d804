"""The timeout of a take never interrupts a claim."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import (
    DeadlineExceeded,
)
from kvorum._recipes.queues.timer import TakeTimer
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import consume, now, states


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


def test_paused_timer_expires_only_after_it_resumes():
    async def take(timer):
        async with timer.running("no job arrived"):
            timer.begin()
            timer.pause()
            await asyncio.sleep(3)
            timer.resume()
            await asyncio.sleep(60)

    async def program(_):
        started = now()
        with pytest.raises(DeadlineExceeded, match="no job arrived for 1 s"):
            await take(TakeTimer(1, grace_seconds=5))
        assert 3 <= now() - started < 3.2

    run_client(program, partitions=1)
