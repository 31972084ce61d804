"""TTLs, leases, jobs and `get_many` in transactions."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from kvorum import JSON, InvalidRequest, LeaseLost, LeaseNotFound
from kvorum._kv.new_jobs import AnyQueue
from tests.simulator.scenarios.process_cluster import run_client, run_processes

KEYS = list("abcdefgh")
PROTOCOLS = pytest.mark.parametrize("protocol", ["2pc", "3pc"])
WRITES = [
    lambda t, key: t.put(key, "1", ttl=20),
    lambda t, key: t.put(key, "2", keep_ttl=True),
    lambda t, key: t.increment(key, ttl=30),
    lambda t, key: t.increment(key),
    lambda t, key: t.put(key, "3"),
    lambda t, key: t.delete(key),
]


async def contents(kv, prefix):
    return {item.key[len(prefix) :]: item.value async for item in kv.scan(prefix=prefix)}


@PROTOCOLS
def test_keys_expire_as_requested(protocol):
    async def program(kv):
        await kv.put("kept", "0", ttl=10)
        await kv.put("old", "0")
        async with kv.lease(ttl=5) as lease:
            async with kv.transaction(protocol=protocol) as t:
                for key in KEYS:
                    t.put(key, "1", lease=lease)
                t.put("kept", "1", keep_ttl=True)
                t.put("absent", "1", keep_ttl=True)
                t.put("timed", "1", ttl=10)
                t.increment("old", ttl=10)
                t.increment("new", ttl=10)
            assert await kv.count() == len(KEYS) + 5
        assert await kv.count() == 5
        await asyncio.sleep(11)
        with pytest.raises(LeaseNotFound):  # noqa: PT012
            async with kv.typed(JSON).transaction(protocol=protocol) as t:
                for key in KEYS:
                    t.put(key, 1, lease=9 if key == "c" else None)
        assert await contents(kv, "") == {b"absent": b"1", b"old": b"1"}

    run_client(program, namespace="team")


def test_merged_writes_equal_separate_transactions():
    cases = list(enumerate(itertools.product([True, False], WRITES, WRITES)))

    async def program(kv):
        async with kv.transaction() as second, kv.transaction() as first:
            for number, (exists, earlier, later) in cases:
                for prefix, t in ("merged", first), ("separate", second):
                    if exists:
                        await kv.put(f"{prefix}{number}", "7", ttl=10)
                    earlier(first, f"{prefix}{number}")
                    later(t, f"{prefix}{number}")
        for seconds in 5, 10, 10, 10:
            await asyncio.sleep(seconds)
            assert await contents(kv, "merged") == await contents(kv, "separate")

    run_client(program)


@PROTOCOLS
def test_retried_transaction_finishes_and_adds_jobs_once(protocol):
    async def program(kv):
        async def split(t):
            t.finish(job)
            for name, value in itertools.product(KEYS, (1, 2)):
                t.enqueue(kv.queue(name), value)
            t.put("own", 1)
            items = await t.get_many(["own", *KEYS])
            assert items["own"].value == 1
            if items["a"] is None:
                await kv.put("a", "1")
                raise KeyError("stale")
            if items["b"] is None:
                await kv.put("b", "1")

        await kv.queue("a").put("0")
        with suppress(ZeroDivisionError):
            async with kv.queue("a").take() as job:
                await kv.typed(JSON).run_transaction(split, protocol=protocol)
                raise ZeroDivisionError
        assert await kv.get("b") is not None
        for queue in map(kv.queue, KEYS):
            last, jobs = await queue.put("3"), []
            while await queue.size():
                async with queue.take() as job:
                    jobs.append((job.id, job.value))
            assert [value for _, value in jobs] == [b"1", b"2", b"3"]
            assert jobs[0][0] < jobs[1][0] < jobs[2][0] == last

    run_client(program, namespace="team")


def test_exception_after_a_read_adds_no_job():
    async def program(kv):
        async def fail(t):
            t.enqueue(kv.queue("q"), "1")
            raise KeyError(await t.get("a"))

        with pytest.raises(KeyError):
            await kv.run_transaction(fail)
        assert await kv.queue("q").size() == 0

    run_client(program)


def test_finished_job_cannot_be_lost_or_held():
    async def program(kv):
        await kv.queue("q").put("1")
        async with kv.queue("q", ttl=2, cancel_on_loss=True).take() as job:
            async with kv.transaction() as t:
                t.finish(job)
            await kv.revoke_lease(job._taken.contender.kept_lease.lease)
            await asyncio.sleep(5)
            with pytest.raises(InvalidRequest, match="has finished this job"):
                await kv.put("a", "1", holding=job)

    run_client(program)


def test_transaction_that_outlasts_the_block_of_its_job_does_not_delete_the_job():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("1")
        with pytest.raises(LeaseLost):
            async with kv.transaction() as t, queue.take() as job:
                t.finish(job)
        async with queue.take(timeout=1) as job:
            assert job.value == b"1"

    run_client(program)


def test_invalid_arguments_are_rejected_by_the_call():
    async def program(kv):
        async with kv.transaction() as t:
            with pytest.raises(InvalidRequest, match="only one of"):
                t.put("a", "1", ttl=5, keep_ttl=True)
            with pytest.raises(InvalidRequest, match="positive"):
                t.increment("a", ttl=0)
            with pytest.raises(TypeError, match="queue must"):
                t.enqueue("q", "1")
            with pytest.raises(TypeError, match="job must"):
                t.finish(7)

    run_client(program)


def test_queue_of_another_client_is_rejected():
    async def program(process):
        async with process.client() as kv, process.client() as other:
            queue: AnyQueue = other.queue("q")
            async with kv.transaction() as t:
                with pytest.raises(InvalidRequest, match="belongs to another client"):
                    t.enqueue(queue, "1")

    run_processes(program)


def test_invalid_lease_is_rejected_by_the_put():
    async def program(kv):
        async with kv.transaction() as t:
            with pytest.raises(TypeError):
                t.put("k", "", lease="7")

    run_client(program)


def test_reservations_do_not_block_a_transaction_that_shares_only_a_queue():
    async def program(kv):
        async def contended(t):
            await t.get("hot")
            await asyncio.sleep(0.7)
            t.put("hot", "1")
            t.enqueue(kv.queue("mail"), "slow")

        async def unrelated(t):
            await t.get("user")
            t.put("user", "new")
            t.enqueue(kv.queue("mail"), "quick")

        rivals = asyncio.gather(*(kv.run_transaction(contended, timeout=60) for _ in range(12)))
        while not rivals.done():
            await kv.run_transaction(unrelated, timeout=0.5)
            await asyncio.sleep(0.3)
        await rivals

    run_client(program)


def test_reservations_of_fenced_transactions_do_not_delay_a_free_permit():
    async def program(kv):
        async def contended(t):
            await t.get("hot")
            await asyncio.sleep(1.5)
            t.put("hot", "1")

        async def work():
            async with semaphore.permit() as permit:
                await kv.run_transaction(contended, timeout=60, holding=permit)

        semaphore = kv.semaphore("pool", permits=50)
        rivals = asyncio.gather(*(work() for _ in range(12)))
        while not rivals.done():
            async with asyncio.timeout(0.5), semaphore.permit():
                await asyncio.sleep(0.2)
        await rivals

    run_client(program)
