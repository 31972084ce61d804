"""The event `stop` ends a take, but never a running job."""

import asyncio
import threading
from contextlib import suppress

import pytest

from kvorum import Stopped
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import now, states


async def take(queue, stop, timeout=None):
    async with queue.take(stop=stop, timeout=timeout) as job:
        return job.value


@pytest.mark.parametrize(("event", "timeout"), [(threading.Event, None), (asyncio.Event, 600)])
def test_idle_consumers_write_nothing_and_stop_promptly(event, timeout):
    async def program(kv):
        queue, stop = kv.queue("q", deliveries_max=3), event()
        takes = [asyncio.create_task(take(queue, stop, timeout)) for _ in range(10)]
        await asyncio.sleep(1)
        revision = await kv.current_revision()
        await asyncio.sleep(30)
        assert await kv.current_revision() == revision
        assert (await kv.leases(), (await queue.counts()).consumers) == ((), 10)
        stop.set()
        started = now()
        outcomes = await asyncio.gather(*takes, return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} == {Stopped}
        assert now() - started < 0.2
        await asyncio.sleep(0.1)
        assert (await queue.counts()).consumers == 0

    run_client(program, partitions=1)


def test_stop_during_a_job_completes_it_and_leaves_the_next():
    async def program(kv):
        queue, stop = kv.queue("q"), asyncio.Event()
        await queue.put_many(["first", "second"])
        async with queue.take(stop=stop):
            stop.set()
            await asyncio.sleep(1)
        with pytest.raises(Stopped, match="'stop' is set"):
            await take(queue, stop)
        assert await states(queue) == [(b"second", "waiting", 0)]

    run_client(program, partitions=1)


def test_stop_that_races_with_a_job_never_counts_a_delivery():
    async def race(kv, delay):
        """Return whether the job was taken, if `stop` is set `delay` after the put has started."""
        queue, stop = kv.queue(str(delay)), asyncio.Event()
        taking = asyncio.create_task(take(queue, stop))
        await asyncio.sleep(0.09)
        asyncio.get_running_loop().call_later(delay, stop.set)
        await queue.put("job")
        with suppress(Stopped):
            return await taking == b"job"
        await asyncio.sleep(1)
        assert await states(queue) == [(b"job", "waiting", 0)]
        return False

    async def program(kv):
        assert {await race(kv, step * 0.0005) for step in range(40)} == {True, False}

    run_client(program, partitions=1)


def test_stop_that_is_not_an_event_is_rejected():
    async def program(kv):
        with pytest.raises(TypeError, match=r"stop must be a threading\.Event .* not bool"):
            kv.queue("q").take(stop=True)
        with pytest.raises(TypeError, match="not function"):
            await kv.run_as_leader("job", print, stop=lambda: True)

    run_client(program, partitions=1)
