"""A key has at most one running and one pending job, and may be remembered."""

import asyncio
from contextlib import suppress

import pytest

from kvorum import InvalidRequest, LeaseLost, unfenced
from tests.simulator.scenarios.process_cluster import run_client
from tests.simulator.scenarios.queues.steps import SLACK, consume, fail, now, states


@pytest.mark.parametrize(
    ("first", "second", "delay"),
    [
        (("a", 60), ("a", 0), 0),
        (("a", 60), ("a", 10), 10),
        (("a", 10), ("a", 60), 10),
        (("a", 0), ("a", 60), 0),
        (("a", 10), ("b", 60), 60),
        (("a", 0), ("b", 60), 60),
        (("a", 60), ("b", 0), 0),
    ],
)
def test_put_changes_the_pending_job(first, second, delay):
    async def program(kv):
        queue = kv.queue("q")
        ids = {await queue.put(value, key="k", delay=delay) for value, delay in (first, second)}
        started = now()
        assert await consume(queue) == second[0].encode()
        assert abs(now() - started - delay) < SLACK
        assert len(ids) == 1
        assert await kv.queues() == ()

    run_client(program)


@pytest.mark.parametrize(("value", "order"), [("a", [b"a", b"other"]), ("b", [b"other", b"b"])])
def test_new_value_does_not_overtake_its_group(value, order):
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("a", key="k", group="g")
        await queue.put("other", group="g")
        await queue.put(value, key="k", group="g")
        assert [await consume(queue) for _ in order] == order
        assert await kv.queues() == ()

    run_client(program)


def test_puts_do_not_shorten_the_delay_of_a_retry():
    async def program(kv):
        queue = kv.queue("q", retry_delay=30)
        await queue.put("a", key="k")
        await fail(queue)
        for _ in range(30):
            await queue.put("a", key="k")
        assert await states(queue) == [(b"a", "delayed", 1)]

    run_client(program)


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("value", [b"a", b"b"])
def test_put_starts_a_failed_job_again(value, group):
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put("a", key="k", group=group)
        await fail(queue)
        await queue.put(value, key="k", group=group)
        assert await states(queue) == [(value, "waiting", 0)]
        assert (await queue.counts()).halted == 0

    run_client(program)


@pytest.mark.parametrize("delay", [0, 5])
def test_pending_job_waits_for_the_running_one_and_keeps_its_due_time(delay):
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("a", key="k")
        async with queue.take():
            started = now()
            assert await queue.put("b", key="k") == await queue.put("c", key="k", delay=delay)
            assert (await queue.counts()).blocked == 1
            waiting = asyncio.create_task(consume(queue))
            await asyncio.sleep(2)
        assert await waiting == b"c"
        assert abs(now() - started - max(2, delay)) < SLACK
        assert await kv.queues() == ()

    run_client(program)


@pytest.mark.parametrize(
    ("value", "expected"), [("a", (b"a", "delayed", 1)), ("b", (b"b", "delayed", 0))]
)
def test_failure_merges_the_pending_job(value, expected):
    async def program(kv):
        queue = kv.queue("q", retry_delay=5)
        await queue.put("a", key="k")
        with suppress(ConnectionError):
            async with queue.take():
                await queue.put(value, key="k", delay=60)
                raise ConnectionError
        assert await states(queue) == [expected]
        started = now()
        await consume(queue)
        assert (now() - started < 10) == (value == "a"), "a poller keeps its retry"

    run_client(program, partitions=1)


@pytest.mark.parametrize("value", [b"a", b"b"])
def test_put_during_a_crashed_last_delivery_gets_a_run(value):
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put("a", key="k")
        with suppress(LeaseLost):
            async with queue.take() as job:
                await queue.put(value, key="k")
                await kv.revoke_lease(job._taken.contender.kept_lease.lease)
        assert await consume(queue, timeout=0) == value
        assert await kv.queues() == ()

    run_client(program)


@pytest.mark.parametrize("removed", [0, 1])
def test_removal_keeps_the_other_job_of_a_key(removed):
    async def program(kv):
        queue = kv.queue("q")
        ids = [await queue.put("a", key="k")]
        with suppress(LeaseLost):
            async with queue.take():
                ids.append(await queue.put("b", key="k"))
                await queue.remove(ids[removed])
                with unfenced():
                    await queue.put("c", key="k")
                expected = ["running", "blocked"] if removed else ["waiting"]
                assert [job.state async for job in queue.jobs()] == expected
        assert await consume(queue) == b"c"
        assert await kv.queues() == ()

    run_client(program)


def test_remembered_key_adds_one_job_until_it_expires():
    async def program(kv):
        queue = kv.queue("q")
        assert await queue.put("first", key="k", remember=100)
        assert await queue.put("second", key="k", remember=100) == 0
        assert await consume(queue) == b"first"
        await asyncio.sleep(90)
        async with kv.transaction() as t:
            t.enqueue(queue, "third", key="k", remember=100)
        ids = await queue.put_many(["a", "b", "c"], keys=["k", "l", "l"], remember=1)
        assert [bool(job) for job in ids] == [False, True, False]
        assert await consume(queue) == b"b"
        await asyncio.sleep(15)
        assert await kv.queues() == ()
        assert await queue.put("fourth", key="k", remember=100)

    run_client(program)


def test_put_without_remember_adds_a_remembered_job_again():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("a", key="k", remember=100)
        await consume(queue)
        assert await queue.put("a", key="k")

    run_client(program)


@pytest.mark.parametrize("method", ["remove", "clear"])
def test_removal_forgets_only_the_keys_of_its_jobs(method):
    async def program(kv):
        queue = kv.queue("q")
        _, job = await queue.put_many(["a", "b"], keys=["done", "removed"], remember=100)
        await consume(queue)
        await (queue.remove(job) if method == "remove" else queue.clear())
        ids = await queue.put_many(["a", "b"], keys=["done", "removed"], remember=100)
        assert [bool(job) for job in ids] == [False, True]

    run_client(program)


@pytest.mark.parametrize(("keys", "error"), [(["a"], InvalidRequest), ("ab", TypeError)])
def test_put_many_needs_a_key_for_each_value(keys, error):
    async def program(kv):
        with pytest.raises(error, match="keys"):
            await kv.queue("q").put_many(["1", "2"], keys=keys)
        assert await kv.queues() == ()

    run_client(program)
