"""A consumer or a lock's waiter that waits in the leader, while nodes fail."""

import asyncio
import logging
import math
import sys
from dataclasses import replace

import pytest

from kvorum import DeadlineExceeded
from kvorum._core.link import WAITING_SILENCE_SECONDS
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client
from tests.simulator.scenarios.scripted_cluster import CONFIG
from tests.simulator.world.scheduler import SECOND


def now():
    return asyncio.get_running_loop().time()


async def consume(kv, timeout=None):
    async with kv.queue("jobs").take(timeout=timeout):
        return now()


def run(scenario, **changes):
    """Run `scenario(consumer, producer, leader)` on three nodes."""
    with quiet_cluster(**{"nodes": 3, "partitions": 1, "config": CONFIG} | changes) as setup:

        async def program(process):
            async with process.client() as consumer, process.client() as producer:
                await producer.put("ready", "")
                nodes = setup.cluster.members
                leader = next(node for node in nodes if node.manager.replicas[1].is_leader)
                await scenario(consumer, producer, leader)

        setup.enter(program).start()


def test_idle_consumer_sends_nothing_until_its_job_is_due():
    async def scenario(consumer, producer, _):
        taking = asyncio.create_task(consume(consumer))
        await asyncio.sleep(1)
        dispatcher = consumer._caller.dispatcher
        links = list(map(dispatcher.directory.link, dispatcher.addresses()))
        sent = [link.last_id for link in links]
        due = now() + 10
        await producer.queue("jobs").put("job", delay=10)
        await asyncio.sleep(9.5)
        assert [link.last_id for link in links] == sent
        assert dispatcher.wake_at() > now() + 1
        assert due <= await taking < due + 0.1

    run(scenario)


@pytest.mark.parametrize(
    ("fault", "seconds"), [("crash", 2), ("pause", WAITING_SILENCE_SECONDS + 1)]
)
def test_consumer_finds_the_new_leader(fault, seconds):
    async def scenario(consumer, producer, leader):
        taking = asyncio.create_task(consume(consumer))
        await asyncio.sleep(1)
        started = now()
        leader.pause() if fault == "pause" else leader.crash(power_loss=False)
        await producer.queue("jobs").put("job")
        assert await taking - started < seconds
        leader.resume() if fault == "pause" else leader.start()

    run(scenario)


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_waiter_gets_the_lock_soon_after_the_election(fault):
    async def acquire(kv):
        async with kv.lock("l", ttl=60):
            return now()

    async def scenario(waiter, holder, leader):
        async with holder.lock("l", ttl=60):
            acquiring = asyncio.create_task(acquire(waiter))
            await asyncio.sleep(0.5)
            leader.pause() if fault == "pause" else leader.crash(power_loss=False)
        released = now()
        assert await acquiring - released < 0.5
        leader.resume() if fault == "pause" else leader.start()

    run(scenario)


@pytest.mark.parametrize("timeout", [math.inf, sys.maxsize])
def test_client_without_a_timeout_waits_with_one_query(timeout):
    async def program(kv):
        holder, waiter = kv.lock("l", ttl=60), kv.lock("l", ttl=60)
        await holder.acquire()
        waits = asyncio.gather(waiter.acquire(), consume(kv))
        await asyncio.sleep(1)
        dispatcher = kv._caller.dispatcher
        link = dispatcher.directory.link(*dispatcher.addresses())
        assert len(link.waiting) == 2
        assert link.last_id < 20, "the client polls"
        await holder.release()
        await kv.queue("jobs").put("job")
        await waits
        await waiter.release()

    run_client(program, timeout=timeout)


@pytest.mark.parametrize("crashes", [1, 2, 3])
def test_waiting_consumer_logs_an_outage_but_not_a_change_of_leader(crashes, caplog):
    with quiet_cluster(nodes=3, partitions=1, config=CONFIG, liveness=100 * SECOND) as setup:

        async def program(process):
            async with process.client() as kv:
                taking = asyncio.create_task(consume(kv))
                await asyncio.sleep(1)
                nodes = list(setup.cluster.members)
                nodes.sort(key=lambda node: not node.manager.replicas[1].is_leader)
                for node in nodes[:crashes]:
                    node.crash(power_loss=False)
                await asyncio.sleep(70)
                for node in nodes[:crashes]:
                    node.start()
                await kv.queue("jobs").put("job", timeout=20)
                await taking

        setup.enter(program).start()
    errors = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == (0 if crashes == 1 else 2)
    assert all("cannot take a job from the queue 'jobs'" in error for error in errors)


def test_change_of_leader_does_not_prolong_a_timeout():
    async def scenario(consumer, _, leader):
        started = now()
        taking = asyncio.create_task(consume(consumer, timeout=6))
        await asyncio.sleep(2)
        leader.crash(power_loss=False)
        with pytest.raises(DeadlineExceeded):
            await taking
        assert 6 <= now() - started < 6.1
        leader.start()

    run(scenario)


def test_waits_do_not_count_as_in_flight_and_end_when_cancelled():
    async def scenario(consumer, producer, leader):
        queue, tasks = producer.queue("jobs"), []
        for _ in range(100):
            tasks.append(asyncio.create_task(consume(consumer)))
            await asyncio.sleep(0.02)
        assert (await queue.counts(max_staleness=1)).consumers == 100
        assert leader.core.sessions.in_flight == 0
        for task in tasks:
            task.cancel()
        await asyncio.sleep(0.05)
        assert (await queue.counts()).consumers == leader.core.sessions.in_flight == 0

    run(scenario, config=replace(CONFIG, pending_commands_max=64))
