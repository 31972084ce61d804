"""Holders in real processes are stopped, lose their hold and the leader, and then write."""

import asyncio
import os
import signal

import pytest

from kvorum import JSON, AsyncClient, Client
from tests.kit import fenced_work
from tests.kit.cluster import Program, running_cluster

pytestmark = pytest.mark.timeout(180)

HOLDER = """
import asyncio, os, runpy, signal
from kvorum import AsyncClient, LeaseLost

async def stop(lease):
    print(os.getpid(), lease, flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)

async def main():
    functions = runpy.run_path({path!r})
    async with AsyncClient(sys.argv[1], timeout=60, namespace={namespace!r}) as kv:
        for name, *arguments in {steps!r}:
            try:
                await functions[name](kv, *arguments, stop, is_fenced={is_fenced})
                print("acknowledged", flush=True)
            except LeaseLost:
                print("lost", flush=True)

asyncio.run(main())
"""
STEPS = [
    ("update", "list/a", "late-a", "put"),
    ("update", "list/b", "late-b", "2pc"),
    ("update", "list/c", "late-c", "3pc"),
    ("work", "orders", "2pc"),
    ("work", "parcels", "3pc"),
]


async def overtake_holder(cluster, namespace, *, is_fenced):
    """Break the hold of each step, and do its work meanwhile. Return the anomalies."""
    code = HOLDER.format(
        path=fenced_work.__file__, namespace=namespace, steps=STEPS, is_fenced=is_fenced
    )
    async with AsyncClient(cluster.endpoints, namespace=namespace, timeout=60) as kv:
        await kv.queue("orders").put("order")
        with Program(cluster, code) as holder:
            for kind, target, *_, style in STEPS:
                process, lease = map(int, (await holder.line()).split())
                os.waitid(os.P_PID, process, os.WSTOPPED)
                await kv.revoke_lease(lease)
                if is_fenced and target in ("list/a", "orders"):
                    key = target if kind == "update" else "done/order"
                    leader = await cluster.leader((await kv.partition_of(key)).group)
                    leader.kill()
                    leader.start()
                if kind == "update":
                    await fenced_work.update(kv, target, style, style, is_fenced=is_fenced)
                else:
                    await fenced_work.work(kv, target, style, is_fenced=is_fenced)
                os.kill(process, signal.SIGCONT)
                assert await holder.line() == "lost" or not is_fenced
        return await fenced_work.anomalies(kv, fenced_work.STYLES, ["order"])


@pytest.mark.parametrize("partitions", ["1", "4"])
async def test_stopped_holder_does_damage_only_without_fences(tmp_path, partitions):
    async with running_cluster(tmp_path, 3, options=("--partitions", partitions)) as cluster:
        assert await overtake_holder(cluster, "unfenced", is_fenced=False) == [
            "update 2pc was applied 0 times",
            "update 3pc was applied 0 times",
            "update put was applied 0 times",
            "job order was applied 2 times",
            "job order.1 was applied 3 times",
            "job order.2 was applied 2 times",
        ]
        assert await overtake_holder(cluster, "fenced", is_fenced=True) == []
        await asyncio.to_thread(forward_with_blocking_client, cluster.endpoints)


def forward_with_blocking_client(endpoints):
    with Client(endpoints, timeout=60) as kv, kv.lease(ttl=60) as lease:
        source, target = kv.queue("source", ttl=60), kv.queue("target")
        source.put("1")
        with source.take() as job, kv.typed(JSON).transaction() as t:
            assert t.get_many(["a"])["a"] is None
            t.put("a", 1, lease=lease)
            t.enqueue(target, [2])
            t.finish(job)
        assert (source.size(), target.size(), kv.get("a").lease) == (0, 1, lease.id)
