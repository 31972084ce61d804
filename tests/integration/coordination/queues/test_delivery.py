"""Queues on real nodes: every job is processed, in order, even if consumers or nodes crash."""

import asyncio
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client, DeadlineExceeded, InvalidRequest, LeaseLost
from kvorum._recipes.queues.queue import Queue
from tests.kit.cluster import (
    Cluster,
    Program,
    eventually,
    running_cluster,
)

TTL = 1.5
FEW, MANY = 8, 32

CONSUMER = """
while True:
    with kv.queue("work", ttl=1.5).take() as job:
        kv.put(f"done/{job.value.decode()}", str(job.deliveries))
        kv.put("busy", str(NUMBER))
"""

VICTIM = """
with kv.queue("mail", ttl=1.5).take() as job:
    print(job.id, job.deliveries, flush=True)
    threading.Event().wait()
"""


async def test_jobs_are_delivered_in_fifo_order(kv: AsyncClient) -> None:
    queue = kv.queue("ordered")
    assert isinstance(queue, Queue)
    first = await queue.put("0")
    others = await queue.put_many(str(number) for number in range(1, 100))
    assert [first, *others] == sorted({first, *others})
    assert await queue.size() == 100
    for number, identity in enumerate([first, *others]):
        async with queue.take() as job:
            assert (int(job.value), job.id, job.deliveries) == (number, identity, 1)
    assert await queue.size() == 0
    with pytest.raises(DeadlineExceeded, match=r"no job arrived in 'ordered' for 0\.1 s"):
        await queue.take(timeout=0.1).__aenter__()
    with pytest.raises(InvalidRequest, match="before or after its 'async with' block"):
        assert queue.take().value


async def test_failed_job_is_redelivered_in_its_original_position(kv: AsyncClient) -> None:
    queue = kv.queue("failing", retry_delay=0)
    await queue.put_many(["poison", "honey"])

    async def work() -> str:
        async with queue.take() as job:
            if job.value == b"poison" and job.deliveries < 3:
                raise ValueError(job.deliveries)
            return f"{job.value.decode()} {job.deliveries}"

    for delivery in (1, 2):
        with pytest.raises(ValueError, match=str(delivery)):
            await work()
    assert [await work(), await work()] == ["poison 3", "honey 1"]


@pytest.mark.slow
async def test_job_of_a_crashed_consumer_is_redelivered(cluster: Cluster, kv: AsyncClient) -> None:
    queue = kv.queue("mail", ttl=TTL)
    identity = await queue.put("letter")
    with Program(cluster, VICTIM) as victim:
        assert await victim.line() == f"{identity} 1"
        with pytest.raises(DeadlineExceeded):
            await queue.take(timeout=0.1).__aenter__()
        victim.kill()
        async with queue.take() as job:
            assert (job.id, job.value, job.deliveries) == (identity, b"letter", 2)


async def test_a_job_wakes_idle_consumers_one_by_one(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        queue = kv.queue("idle")
        consumers = 2 * FEW + 3
        done: list[int] = []

        async def consume(client: AsyncClient) -> None:
            async with client.queue("idle").take() as job:
                done.append(int(job.value))

        tasks = [
            asyncio.create_task(consume((kv, other)[number % 2])) for number in range(consumers)
        ]

        async def all_wait() -> bool:
            return (await queue.counts()).consumers == consumers

        await eventually(all_wait, "all consumers are waiting")
        for number in range(FEW):
            await queue.put(str(number))

        async def some_are_done() -> bool:
            return len(done) == FEW

        await eventually(some_are_done, "each job has woken a consumer")
        await queue.put_many(str(number) for number in range(FEW, consumers))
        await asyncio.gather(*tasks)
        assert sorted(done) == list(range(consumers))
        assert await kv.leases() == (), "no leases may remain"

        await queue.put_many(["x"] * 2 * MANY)
        async with asyncio.TaskGroup() as group:
            together = asyncio.Barrier(MANY)

            async def meet(client: AsyncClient) -> None:
                async with client.queue("idle").take():
                    await together.wait()

            for number in range(MANY):
                group.create_task(meet((kv, other)[number % 2]))
        assert await queue.size() == MANY


async def test_no_job_is_lost_when_consumers_and_leaders_crash(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        jobs = [f"{number:03}" for number in range(120)]
        programs = [Program(cluster, f"NUMBER = {number}{CONSUMER}") for number in range(4)]
        queue = kv.queue("work")

        async def put_and_kill_a_busy_consumer(values: list[str]) -> None:
            # The victim is not chosen in advance, because the others may take all the jobs.
            async with kv.watch("busy") as changes:
                await queue.put_many(values)
                programs[int((await anext(changes)).value)].kill()

        try:
            await put_and_kill_a_busy_consumer(jobs[:60])
            (await cluster.leader()).kill()
            await put_and_kill_a_busy_consumer(jobs[60:])

            async def has_shrunk() -> bool:
                return await queue.size() < size

            while size := await queue.size():
                await eventually(has_shrunk, f"one of {size} jobs is done")
            done = [item async for item in kv.scan(prefix="done/")]
            assert [item.key.decode() for item in done] == [f"done/{job}" for job in jobs]
            assert sum(int(item.value) > 1 for item in done) <= 2, "only interrupted jobs rerun"
        finally:
            for program in programs:
                program.kill()


async def test_consumer_that_loses_its_job_raises_lease_lost(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster, cluster.client() as kv:
        queue = kv.queue("lost", ttl=TTL, cancel_on_loss=True)
        await queue.put("slow")

        async def work() -> None:
            async with queue.take():
                cluster.nodes[0].kill()
                await asyncio.Event().wait()

        with pytest.raises(LeaseLost, match="the job of 'lost' was lost"):
            await work()
        cluster.start()
        async with queue.take() as job:
            assert job.deliveries == 2
        assert await queue.size() == 0


async def test_job_with_a_revoked_lease_stays_in_the_queue(
    kv: AsyncClient,
) -> None:
    queue = kv.queue("revoked")
    await queue.put("slow")
    tokens = []

    async def work() -> None:
        async with queue.take() as job:
            tokens.append(job.token)
            (lease,) = await kv.leases()
            await kv.revoke_lease(lease.id)

    with pytest.raises(LeaseLost, match="was lost: its lease expired or was revoked"):
        await work()
    assert await queue.size() == 1
    async with queue.take() as job:
        assert job.deliveries == 2
        assert job.token > tokens[0]


async def test_concurrent_removals_share_log_entries(cluster: Cluster, kv: AsyncClient) -> None:
    queue = kv.queue("removed")
    ids = await queue.put_many(["job"] * 400)
    leader = await cluster.leader()
    before = await cluster.applied(leader)
    assert await asyncio.gather(*map(queue.remove, ids)) == [True] * len(ids)
    assert await cluster.applied(leader) - before < len(ids) / 2


def test_queue_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        queue = kv.queue("threads")
        identity = queue.put("one")
        queue.put_many([b"two"])
        with queue.take() as job:
            assert (job.id, job.value, job.deliveries) == (identity, b"one", 1)
            assert job.token > identity
            assert not job.lost.is_set()
        assert queue.size() == 1


@pytest.mark.slow
async def test_tasks_that_share_a_queue_find_every_job(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        busy, shared = kv.queue("shared"), other.queue("shared")
        jobs = 2 * MANY
        await busy.put_many(map(str, range(jobs)))
        taken = [busy.take() for _ in range(jobs - FEW)]
        for job in taken:
            await job.__aenter__()
        workers = [shared.take() for _ in range(FEW)]
        async with asyncio.timeout(20):
            await asyncio.gather(*(job.__aenter__() for job in workers))
        assert len({job.id for job in taken + workers}) == jobs
        await busy.put("one more")
        async with kv.queue("shared").take(timeout=0) as job:
            assert job.value == b"one more", "free jobs are found after the claimed ones"


async def test_context_object_cannot_be_entered_concurrently(kv: AsyncClient) -> None:
    await kv.queue("one").put_many(["a", "b"])
    job, lease = kv.queue("one").take(), kv.lease()
    for context in (job, lease, kv.party("one").join(), kv.view()):
        entered = await asyncio.gather(
            context.__aenter__(), context.__aenter__(), return_exceptions=True
        )
        assert entered[0] is context
        assert isinstance(entered[1], InvalidRequest)
        await context.__aexit__(None, None, None)
    assert await kv.queue("one").size() == 1
    async with job, lease:
        assert job.value == b"b"
