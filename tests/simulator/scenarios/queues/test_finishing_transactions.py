"""A job is deleted or retried depending on the transaction that finishes it."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from kvorum import (
    Conflict,
    InvalidRequest,
    LeaseLost,
    LimitExceeded,
    OutOfBounds,
)
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.scenarios.queues.steps import states


def test_attempt_that_finds_its_work_done_finishes_the_job_of_a_failed_attempt():
    async def program(kv):
        async def process(t):
            if await t.get("done") is None:
                t.finish(job)
                await kv.put("done", "")

        queue = kv.queue("q", deliveries_max=1)
        await queue.put("job")
        async with queue.take() as job:
            await kv.run_transaction(process)
        assert await states(queue) == []

    run_client(program, partitions=1)


@pytest.mark.parametrize("options", [{}, {"retry_delay": 0}])
def test_caught_conflict_of_the_finishing_transaction_returns_the_job(options):
    async def program(kv):
        queue = kv.queue("q", **options)
        await queue.put("job")
        async with queue.take() as job:
            with suppress(Conflict):
                async with kv.transaction() as t:
                    t.finish(job)
                    await t.get("balance")
                    await kv.put("balance", "changed")
        assert await states(queue) == [(b"job", "waiting" if options else "delayed", 1)]

    run_client(program)


@pytest.mark.parametrize("error", [ConnectionError, InvalidRequest, OutOfBounds])
def test_caught_error_returns_the_job(error):
    async def jobs_left(kv, queue, *, is_stale=False, is_finished_again=False):
        await queue.put("job")
        async with queue.take() as job:
            with suppress(error, Conflict):
                async with kv.transaction() as t:
                    t.finish(job)
                    await t.get("balance")
                    if is_stale:
                        await kv.put("balance", "changed")
                    t.increment("" if error is InvalidRequest else "stock", maximum=0)
                    if error is ConnectionError:
                        raise error
            if is_finished_again:
                async with kv.transaction() as t:
                    t.finish(job)
        return [job.state async for job in queue.jobs()]

    async def program(kv):
        assert await jobs_left(kv, kv.queue("a")) == ["delayed"]
        assert await jobs_left(kv, kv.queue("b"), is_stale=True) == ["delayed"]
        assert await jobs_left(kv, kv.queue("c", retry_delay=0)) == ["waiting"]
        assert await jobs_left(kv, kv.queue("d", deliveries_max=1)) == ["failed"]
        assert await jobs_left(kv, kv.queue("e", deliveries_max=1), is_finished_again=True) == []

    run_client(program)


def test_caught_time_limit_of_the_finishing_transaction_never_loses_the_job():
    async def is_processed(kv, seconds):
        async def process(t):
            t.finish(job)
            await t.get(name)
            t.put(name, "")

        name = str(seconds)
        queue = kv.queue(name, deliveries_max=1)
        await queue.put("job")
        async with queue.take() as job:
            with suppress(TimeoutError):
                await asyncio.wait_for(kv.run_transaction(process), seconds)
        await asyncio.sleep(0.1)
        has_effect = await kv.get(name) is not None
        assert await states(queue) == ([] if has_effect else [(b"job", "waiting", 0)])
        return has_effect

    async def program(kv):
        assert {await is_processed(kv, step * 0.0005) for step in range(1, 20)} == {True, False}

    run_client(program)


def test_caught_time_limit_inside_the_finishing_transaction_returns_the_job():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        async with queue.take() as job:
            with suppress(TimeoutError):
                async with kv.transaction() as t, asyncio.timeout(0):
                    t.finish(job)
                    await t.get("balance")
        assert await states(queue) == [(b"job", "delayed", 1)]

    run_client(program, partitions=1)


def test_caught_size_or_capacity_limit_returns_the_job():
    async def jobs_left(kv, key, value, **options):
        queue = kv.queue(key[:5])
        await queue.put("job")
        async with queue.take() as job:
            with suppress(LimitExceeded):
                async with kv.transaction() as t:
                    t.finish(job)
                    t.put(key, value, **options)
        return await queue.size()

    async def program(process):
        async with process.client() as kv, kv.lease(ttl=60) as lease:
            assert await jobs_left(kv, "k" * 100_000, "") == 1  # rejected by the node
            assert await jobs_left(kv, "key", "v" * 3_000_000) == 1  # rejected by the client
            await kv.put("first", "", lease=lease)
            await kv.put("second", "", lease=lease)
            assert await jobs_left(kv, "third", "", lease=lease) == 1

    run_processes(program, config=replace(QUIET_CONFIG, lease_keys_max=2))


def test_caught_error_returns_the_job_if_its_reads_are_too_large_to_validate():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        async with queue.take() as job:
            with suppress(LimitExceeded):
                async with kv.transaction() as t:
                    t.finish(job)
                    await t.get_many([f"{number:1000}" for number in range(2500)])
        assert await states(queue) == [(b"job", "delayed", 1)]

    run_client(program, partitions=1)


def test_caught_type_error_of_the_commit_delays_the_job():
    async def program(kv):
        queue = kv.queue("q", retry_delay=1)
        await queue.put("job")
        async with queue.take() as job:
            with suppress(TypeError):
                async with kv.transaction() as t:
                    t.finish(job)
                    t.increment("stock", minimum=0.5)
        assert await states(queue) == [(b"job", "delayed", 1)]

    run_client(program, partitions=1)


def test_caught_loss_of_one_job_returns_the_other_jobs_of_the_transaction():
    async def program(kv):
        queue = kv.queue("q", ttl=3, retry_delay=1)
        await queue.put_many(["removed", "other"])
        with suppress(LeaseLost):
            async with queue.take() as removed, queue.take() as other:
                await queue.remove(removed.id)
                await removed.lost.wait()
                with suppress(LeaseLost):
                    async with kv.transaction() as t:
                        t.finish(removed)
                        t.finish(other)
        assert await states(queue) == [(b"other", "delayed", 1)]

    run_client(program, partitions=1)


def test_caught_conflict_of_a_read_in_a_task_group_returns_the_job():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        async with queue.take() as job:
            try:
                async with kv.transaction() as t, asyncio.TaskGroup() as reads:
                    t.finish(job)
                    await t.get("a")
                    await kv.put("b", "")
                    await kv.compact(await kv.current_revision())
                    reads.create_task(t.get("b"))
            except* Conflict:
                pass
        assert await states(queue) == [(b"job", "delayed", 1)]

    run_client(program, partitions=1)


def test_caught_loss_of_a_lock_returns_the_job_of_its_transaction():
    async def program(kv):
        queue, lock = kv.queue("q"), kv.lock("account")
        await queue.put("job")
        token = await lock.acquire()
        async with queue.take() as job:
            with suppress(LeaseLost):
                async with kv.transaction(holding=lock) as t:
                    t.finish(job)
                    await kv.break_lock("account", token)
        await lock.release()
        assert await states(queue) == [(b"job", "delayed", 1)]

    run_client(program)


@pytest.mark.parametrize("is_retried", [False, True])
def test_lock_lost_before_the_transaction_returns_the_job(is_retried):
    async def program(kv):
        async def run(function):
            if is_retried:
                return await kv.run_transaction(function, holding=lock)
            async with kv.transaction(holding=lock) as t:
                return await function(t)

        async def pay(t):
            t.finish(job)
            t.increment("paid")

        queue, lock = kv.queue("q", retry_delay=60), kv.lock("account")
        await queue.put("job")
        await kv.break_lock("account", await lock.acquire())
        await lock.lost.wait()
        async with queue.take() as job:
            for function in (pay, lambda t: t.get("paid"), lambda _: asyncio.sleep(0)):
                with pytest.raises(LeaseLost):
                    await run(function)
        assert await states(queue) == [(b"job", "delayed", 1)]
        assert await kv.get("paid") is None
        with pytest.raises(LeaseLost):
            await run(lambda _: pytest.fail("without a job, the transaction must not start"))
        await lock.release()

    run_client(program, partitions=1)


@pytest.mark.parametrize("has_read", [False, True])
def test_caught_error_of_a_nested_block_deletes_the_job_only_with_its_writes(has_read):
    async def program(kv):
        queue = kv.queue("q", retry_delay=60)
        await queue.put("job")
        async with queue.take() as job, kv.transaction() as t:
            t.finish(job)
            t.put("paid", "")
            if has_read:
                await t.get("price")
            with suppress(KeyError):
                async with t:
                    raise KeyError
        assert await kv.get("paid") is not None
        assert await queue.size() == 0

    run_client(program, partitions=1)
