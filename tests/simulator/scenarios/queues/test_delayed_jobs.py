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
from kvorum_server.kv.commands.queues.commands import MOVES_MAX
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.scenarios.queues.steps import SLACK, consume, now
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


@pytest.mark.parametrize("delay", [0.01, 1.1])
def test_due_job_costs_many_idle_clients_one_claim(delay):
    async def program(process):
        async with AsyncExitStack() as stack:
            kv, *clients = [await stack.enter_async_context(process.client()) for _ in range(25)]
            takes = [asyncio.create_task(consume(client.queue("q"))) for client in clients]
            await asyncio.sleep(3)
            started = now()
            job_id = await kv.queue("q").put("job", delay=delay)
            await asyncio.wait(takes, return_when=asyncio.FIRST_COMPLETED)
            assert delay - 0.001 <= now() - started <= delay + SLACK
            await asyncio.sleep(3)
            assert await kv.current_revision() == job_id + 2
            for take in takes:
                take.cancel()
            await asyncio.wait(takes)

    run_processes(program, partitions=1)
