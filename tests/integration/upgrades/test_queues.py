"""Queues that earlier releases have written or still use."""

import asyncio
from contextlib import ExitStack

import pytest

from kvorum import InvalidRequest
from kvorum_proto.levels import FEATURE_LEVEL
from tests.integration.support.released import (
    PREVIOUS,
    RELEASES,
    installed,
    raise_level,
    rotated_by_level,
    stop_all_and_upgrade,
)
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, Program, eventually, running_cluster

pytestmark = pytest.mark.timeout(300)

GROUPS, JOBS = "abcd", 15

PRODUCER = """
import contextlib, os
queue = kv.queue("mail", ttl=2)
for value in ("done", "running", "waiting"):
    queue.put(value)
with queue.take():
    pass
running = queue.take()
running.__enter__()
if hasattr(queue, "retry"):
    other = kv.queue("other", deliveries_max=1)
    other.put("failed")
    with contextlib.suppress(ZeroDivisionError), other.take():
        1 / 0
    other.put("delayed", delay=1)
print(hasattr(queue, "retry"), flush=True)
os._exit(0)
"""

WORKER = """
import kvorum, logging
logging.disable()
kv = Client(sys.argv[1], timeout=30)

def handle(job):
    group, number = job.text.split()
    assert kv.increment(f"inside/{group}") == 1 or kv.put("overlap", job.text)
    kv.increment(f"runs/{kvorum.__version__}")
    kv.increment(f"inside/{group}", -1)
    if job.deliveries == 1 and int(number) % 4 == 1:
        raise RuntimeError("the work failed")

    def append(t):
        log = t.get(f"log/{group}")
        t.put(f"log/{group}", f"{log.text if log else ''} {number}")
        if int(number) % 2:
            t.finish(job)

    kv.run_transaction(append)

print("ready", flush=True)
kv.queue("mail", ttl=60, retry_delay=0.05).work(handle)
"""


async def drain(queue):
    values = []
    while await queue.size():
        async with queue.take(timeout=WAIT_TIMEOUT_SECONDS) as job:
            values.append(job.text)
    return values


async def keys_of(kv, queue):
    """Return the keys of `queue`, except those of waiting consumers."""
    return [item.key async for item in kv.scan(prefix=queue._keys.prefix) if not item.lease]


@pytest.mark.parametrize("release", rotated_by_level(RELEASES))
async def test_queues_of_a_release_drain(release, tmp_path):
    cluster = Cluster(tmp_path, 1, options=["--partitions", "2"])
    cluster.nodes[0].modules = old = await asyncio.to_thread(installed, release)
    try:
        cluster.start()
        connect = f"kv = Client(sys.argv[1], timeout={WAIT_TIMEOUT_SECONDS})"
        with Program(cluster, connect + PRODUCER, modules=old) as program:
            has_retries = {"True": True, "False": False}[await program.line()]
        await stop_all_and_upgrade(cluster)
        await raise_level(cluster, FEATURE_LEVEL)
        async with cluster.client() as kv:
            mail, other = kv.queue("mail"), kv.queue("other")
            assert sorted(await drain(mail)) == ["running", "waiting"]
            assert await other.retry() == has_retries
            assert await drain(other) == ["failed", "delayed"] * has_retries
            assert await keys_of(kv, mail) == await keys_of(kv, other) == []
    finally:
        cluster.end()


async def test_old_and_new_workers_drain_groups_in_order_and_obey_a_pause(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with (
        running_cluster(tmp_path, 1, options=["--partitions", "4"]) as cluster,
        cluster.client() as kv,
    ):
        queue = kv.queue("mail")

        async def add(numbers):
            for group in GROUPS:
                await queue.put_many([f"{group} {number}" for number in numbers], group=group)

        async def is_empty():
            return not await queue.size()

        async def runs():
            return [int(item.value) async for item in kv.scan(prefix="runs/")]

        with ExitStack() as workers:

            async def start(modules):
                program = workers.enter_context(Program(cluster, WORKER, modules=modules))
                assert await program.line() == "ready"

            await queue.pause()
            await add(range(3))
            await asyncio.gather(start(old), start(old))
            await asyncio.sleep(1)
            assert await runs() == []
            await queue.resume()
            await eventually(is_empty, "the old workers have finished the first jobs")
            await asyncio.gather(start(None), start(None))
            await add(range(3, JOBS))
            await eventually(is_empty, "all workers have finished")
        assert len(await runs()) == 2, "the workers of one release have got no job"
        assert await kv.get("overlap") is None
        for group in GROUPS:
            assert (await kv.get(f"log/{group}")).text.split() == list(map(str, range(JOBS)))
        assert await keys_of(kv, queue) == []


async def test_old_client_repairs_a_group_without_breaking_its_order(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        queue = kv.queue("mail")
        ids = await queue.put_many(["0", "1", "2", "3", "4"], group="g")
        await queue.put("keyed", group="g", key="k")

        async def after(statement):
            code = f"""
import contextlib, kvorum
queue = kv.queue("mail", deliveries_max=1)
with contextlib.suppress(ZeroDivisionError, kvorum.InvalidRequest):
    {statement}
print("done", flush=True)
"""
            with Program(cluster, code, modules=old) as program:
                assert await program.line() == "done"
            states = [job.state async for job in queue.jobs()]
            assert set(states[1:]) <= {"blocked"}
            return len(states), *states[:1], (await queue.counts()).halted

        assert await after("with queue.take(): 1 / 0") == (6, "failed", 1)
        assert await after(f"queue.retry({ids[1]})") == (6, "failed", 1)
        assert await after("queue.retry()") == (6, "waiting", 0)
        assert await after(f"queue.remove({ids[2]}); queue.remove({ids[0]})") == (4, "waiting", 0)
        assert await after("queue.clear()") == (0, 0)
        assert await keys_of(kv, queue) == []


KEYED_PRODUCER = """
import contextlib
queue = kv.queue("index", retry_delay=0)
queue.put("first", key="k")
with contextlib.suppress(ZeroDivisionError), queue.take():
    queue.put("duplicate", key="k")
    1 / 0
print("done", flush=True)
"""


async def test_new_client_needs_level_10_and_then_drains_old_duplicates(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with (
        running_cluster(tmp_path, 1, options=["--initial-level", "9"]) as cluster,
        cluster.client() as kv,
    ):
        with Program(cluster, KEYED_PRODUCER, modules=old) as program:
            assert await program.line() == "done"
        queue = kv.queue("index")
        await queue.put("plain")
        calls = drain(queue), queue.put("keyed", key="k"), queue.clear(), queue.join()
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, InvalidRequest)
            assert "kvorum cluster level 10" in str(error)
        assert [job.deliveries async for job in queue.jobs()] == [1, 0, 0]
        await raise_level(cluster, FEATURE_LEVEL)
        assert await drain(queue) == ["first", "duplicate", "plain"]
        assert await keys_of(kv, queue) == []


async def test_old_worker_keeps_the_rules_of_keys(tmp_path):
    old = await asyncio.to_thread(installed, PREVIOUS)
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        queue = kv.queue("index")

        async def after(ending, options=""):
            code = f"""
import contextlib
queue = kv.queue("index", {options})
queue.put("first", key="k")
with contextlib.suppress(ZeroDivisionError), queue.take() as job:
    queue.put("replaced", key="k")
    queue.put("next", key="k")
    {ending}
print("done", flush=True)
"""
            with Program(cluster, code, modules=old) as program:
                assert await program.line() == "done"
            jobs = [(job.text, job.state) async for job in queue.jobs()]
            await drain(queue)
            assert await keys_of(kv, queue) == []
            return jobs

        for ending in ("pass", "1 / 0", "kv.run_transaction(lambda t: t.finish(job))"):
            assert await after(ending) == [("next", "waiting")], ending
        assert await after("1 / 0", "deliveries_max=1") == [("next", "waiting")]
        assert await after("queue.clear(); 1 / 0") == []
