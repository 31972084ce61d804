"""Delayed jobs are delivered when they are due."""

import asyncio
import itertools
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from kvorum import (
    JSON,
    QueueCounts,
)
from kvorum._recipes.contender import contend
from kvorum._recipes.queues.claims import KEYS_READ
from kvorum._recipes.queues.keys import WATCHERS
from kvorum._recipes.queues.schedule import MOVES_MAX, STANDBY_SECONDS, TURN_SECONDS, Schedule
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.scenarios.queues.steps import SLACK, consume, now, states
from tests.simulator.world.scheduler import MILLISECOND


@pytest.mark.parametrize("delay_ms", [70, 120])
def test_delayed_job_arrives_over_a_slow_link(delay_ms):
    async def program(process):
        async with process.client(timeout=1) as kv:
            await kv.queue("q").put("job", delay=1)
            assert await consume(kv.queue("q"), timeout=10) == b"job"
            await kv.queue("q").put("due", delay=1)
            await asyncio.sleep(3)
            assert await consume(kv.queue("q"), timeout=0) == b"due"

    run_processes(program, delay_min=delay_ms * MILLISECOND)


@pytest.mark.parametrize("operations_max", [128, 8])
def test_idle_consumer_gets_the_delayed_jobs_of_another_client_on_time(operations_max):
    async def program(process):
        async with process.client() as kv, process.client() as producer:
            waiting = asyncio.create_task(consume(kv.queue("q")))
            await producer.queue("q").put("late", delay=100)
            await asyncio.sleep(10)
            started = now()
            await producer.queue("q").put_many(["soon"] * (2 * MOVES_MAX + 1), delay=5)
            assert await waiting == b"soon"
            assert 5 <= now() - started <= 5 + SLACK
            for _ in range(2 * MOVES_MAX):
                assert await consume(kv.queue("q"), timeout=1) == b"soon"
            assert await consume(kv.queue("q")) == b"late"
            assert 90 - SLACK <= now() - started <= 90 + SLACK

    config = replace(QUIET_CONFIG, transaction_operations_max=operations_max)
    run_processes(program, config=config)


def test_takes_do_not_time_out_while_due_jobs_are_being_moved():
    async def program(kv):
        queue, values = kv.queue("q"), [b"job"] * (3 * MOVES_MAX + 4)
        await queue.put_many(values, delay=1)
        await asyncio.sleep(2)
        takes = [consume(queue, timeout=0) for _ in values]
        assert await asyncio.gather(*takes, return_exceptions=True) == values

    run_client(program, partitions=1)


@pytest.mark.parametrize("ahead", [WATCHERS, KEYS_READ - 2])
def test_sleeping_consumer_takes_its_job_instead_of_timing_out(ahead):
    async def program(kv):
        queue = kv.queue("q")
        for _ in range(ahead):  # these consumers never claim their jobs
            await contend(kv._recipes.leases, queue._keys.consumer, ttl_ms=60_000)
        taking = asyncio.create_task(consume(queue, timeout=1))
        await asyncio.sleep(0.5)
        await queue.put_many(["other"] * ahead + ["own"])
        assert await taking == b"own"

    run_client(program, partitions=1)


def test_busy_queue_does_not_starve_a_delayed_job():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("delayed", delay=1)
        await queue.put_many(["busy"] * 40)
        taken = []
        for _ in range(15):
            taken.append(await consume(queue))
            await asyncio.sleep(0.1)
        assert b"delayed" in taken[8:]

    run_client(program)


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_transaction_mixes_delayed_and_waiting_jobs(protocol):
    async def program(kv):
        queues = [kv.queue(name) for name in "abcdef"]
        delays = (0, 10, 10, 0, 5)
        async with kv.typed(JSON).transaction(protocol=protocol) as t:
            for (number, delay), queue in itertools.product(enumerate(delays), queues):
                t.enqueue(queue, number, delay=delay)
        for queue in queues:
            assert await queue.counts() == QueueCounts(2, 0, 3, 0, 0)
            assert [await consume(queue, timeout=0) for _ in range(2)] == [b"0", b"3"]
        assert [await consume(queues[0]) for _ in range(3)] == [b"4", b"1", b"2"]

    run_client(program)


def counted(method, calls):
    def call(*arguments):
        calls.append(arguments)
        return method(*arguments)

    return call


@pytest.mark.parametrize("delay", [0.01, 1.1])
def test_one_of_many_idle_clients_moves_a_due_job(delay, monkeypatch):
    moves, reads = [], []
    for name, calls in (("_move", moves), ("_read", reads)):
        monkeypatch.setattr(Schedule, name, counted(getattr(Schedule, name), calls))

    async def program(process):
        async with AsyncExitStack() as stack:
            kv, *clients = [await stack.enter_async_context(process.client()) for _ in range(25)]
            takes = [asyncio.create_task(consume(client.queue("q"))) for client in clients]
            await asyncio.sleep(3)
            reads.clear()
            started = now()
            await kv.queue("q").put("job", delay=delay)
            await asyncio.wait(takes, return_when=asyncio.FIRST_COMPLETED)
            assert delay <= now() - started <= delay + SLACK
            await asyncio.sleep(3)
            assert len(moves) == 1
            assert len(reads) <= 2 * (WATCHERS + 1)
            for take in takes:
                take.cancel()
            await asyncio.wait(takes)

    run_processes(program, partitions=1)


async def add_paused_consumers(kv, count):
    """Register consumers of the queue "q" that neither move nor claim jobs."""
    for _ in range(count):
        await contend(kv._recipes.leases, kv.queue("q")._keys.consumer, ttl_ms=60_000)


@pytest.mark.parametrize(
    ("ahead", "late"), [(3, 3 * TURN_SECONDS), (WATCHERS, STANDBY_SECONDS)], ids=["near", "far"]
)
def test_consumer_behind_paused_ones_moves_due_jobs(ahead, late):
    async def program(process):
        async with process.client() as kv, process.client() as producer:
            await add_paused_consumers(producer, ahead)
            taking = asyncio.create_task(consume(kv.queue("q")))
            await asyncio.sleep(1)
            await producer.queue("q").put("job", delay=2)
            await asyncio.sleep(2 + late + SLACK)
            assert await states(producer.queue("q")) == [(b"job", "waiting", 0)]
            await producer.close()
            assert await taking == b"job"

    run_processes(program, partitions=1)


@pytest.mark.parametrize("ahead", [WATCHERS - 1, WATCHERS])
def test_take_behind_paused_consumers_gets_its_due_job_instead_of_timing_out(ahead):
    async def program(process):
        async with process.client() as kv, process.client() as producer:
            await add_paused_consumers(producer, ahead)
            taking = asyncio.create_task(consume(kv.queue("q"), timeout=1))
            await asyncio.sleep(0.5)
            await producer.queue("q").put_many(["other"] * ahead + ["own"], delay=0.1)
            assert await taking == b"own"

    run_processes(program, partitions=1)
