"""Failing jobs on real processes: crashes, a full quota, an old consumer, restores and the CLI."""

import asyncio
import os
import random
import signal
from contextlib import ExitStack, suppress

import pytest

from kvorum import QueueCounts
from tests.integration.support.archive import Site, now_us
from tests.integration.support.disk_full import raises_disk_full
from tests.integration.support.released import RELEASES, installed
from tests.kit import retried_work
from tests.kit.cluster import Cluster, Program, eventually, run_program, running_cluster
from tests.kit.fork_server import KVORUM
from tests.kit.shell import Shell, line_of, started

pytestmark = pytest.mark.timeout(300)

WORKER = """
import asyncio, os, runpy
from kvorum import AsyncClient, KvorumError

async def disturb():
    print(os.getpid(), flush=True)
    await asyncio.sleep(0.05)

async def work(kv, stage, protocol):
    function = runpy.run_path({path!r})["work"]
    while True:
        try:
            await function(kv, stage, protocol, disturb, ttl=1.5)
        except KvorumError:
            await asyncio.sleep(0.05)

async def main():
    async with AsyncClient(sys.argv[1]) as kv:
        await asyncio.gather(work(kv, "orders", "2pc"), work(kv, "parcels", "3pc"))

asyncio.run(main())
"""
OLD_WORKER = """
import kvorum, time
while True:
    try:
        with kv.queue("parcels", ttl=5).take() as job, kv.transaction() as t:
            t.increment(f"done/parcels/{job.value.decode()}")
            t.finish(job)
        print(kvorum.__version__, flush=True)
    except kvorum.KvorumError:
        time.sleep(0.05)
"""


async def fail(queue):
    with suppress(ConnectionError):
        async with queue.take():
            raise ConnectionError("down")


async def test_every_job_ends_once_although_workers_and_leaders_die(tmp_path):
    old_modules = await asyncio.to_thread(installed, RELEASES[-1])
    code = WORKER.format(path=retried_work.__file__)
    ledger, generator = retried_work.Ledger(), random.Random(1)
    options = ("--partitions", "4")
    async with running_cluster(tmp_path, 3, options=options) as cluster, cluster.client() as kv:

        async def until_working(worker):
            line = asyncio.create_task(worker.line())
            while not line.done():
                await ledger.order(kv, generator)
                await asyncio.wait([line], timeout=0.2)
            return line.result()

        with ExitStack() as stack:
            old = stack.enter_context(Program(cluster, OLD_WORKER, modules=old_modules))
            killed, paused, _ = (stack.enter_context(Program(cluster, code)) for _ in range(3))
            assert await until_working(old) == RELEASES[-1].version
            for _ in range(20):
                await ledger.order(kv, generator)
            await until_working(killed)
            killed.kill()
            process = int(await until_working(paused))
            os.kill(process, signal.SIGSTOP)
            leader = await cluster.leader((await kv.partition_of("{orders}")).group)
            leader.kill()
            leader.start()
            for _ in range(20):
                await ledger.order(kv, generator)
                await ledger.repair(kv, generator)
            os.kill(process, signal.SIGCONT)

            async def is_drained():
                return not await kv.queue("orders").size() + await kv.queue("parcels").size()

            await eventually(is_drained, "the workers have drained the queues")
        assert await ledger.anomalies(kv) == []


async def test_queue_over_the_quota_delays_fails_retries_and_drains(tmp_path):
    options = ["--storage-quota-bytes", "1MiB"]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        queue = kv.queue("jobs", retry_delay=0.01, deliveries_max=2)
        await queue.put("poison")
        large = await queue.put_many([os.urandom(400_000) for _ in range(3)], delay=3600)

        async def is_exceeded():
            return (await kv.status(cluster.nodes[0].address)).storage_quota_exceeded

        await eventually(is_exceeded, "the quota is exceeded")
        with raises_disk_full(kv):
            await queue.put("", delay=1)
        await fail(queue)
        await fail(queue)
        assert await queue.counts() == QueueCounts(0, 0, 3, 1, 0)
        assert await queue.retry() == await queue.retry(large[0]) == 1
        for _ in range(2):
            async with queue.take():
                pass
        assert await queue.clear() == 2


async def test_delayed_and_failed_jobs_survive_a_restore_from_an_archive(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        follower = await Site(kv, tmp_path / "archive").follower()
        await follower.step()
        await kv.queue("q").put_many(["failed", "retried"])
        await fail(kv.queue("q", deliveries_max=1))
        await fail(kv.queue("q", retry_delay=3600))
        await kv.queue("q").put("due", delay=0.1)
        jobs = [job async for job in kv.queue("q").jobs()]
        await follower.step()
    (tmp_path / "restored").mkdir()
    restored = Cluster(tmp_path / "restored", 1)
    done = run_program(
        *(KVORUM, "backup", "restore", str(tmp_path / "archive"), "--name", "n1", "--token", "t"),
        *("--data", str(restored.nodes[0].data), "--initial-cluster", restored.initial),
        *("--revision-min", str(now_us())),
    )
    assert done.returncode == 0, done.stderr
    try:
        restored.start()
        async with restored.client() as kv:
            assert [job.state for job in jobs] == ["failed", "delayed", "delayed"]
            assert [job async for job in kv.queue("q").jobs()] == jobs
            async with kv.queue("q").take() as job:
                assert job.value == b"due"
    finally:
        restored.end()


@pytest.mark.slow
def test_commands_delay_list_retry_and_remove_jobs(cluster, capfdbinary):
    kvorum = Shell(cluster.endpoints, capfdbinary)
    failing = kvorum.json("queue", "push", "cli", "[red]\x1b")["job"]
    delayed = kvorum.json("queue", "push", "cli", "later", "--delay", "1h")["job"]
    pop = ("queue", "pop", "cli", "--retry-delay", "10ms", "--deliveries-max", "2", "--")
    assert "released back" in kvorum(*pop, "false", code=1)
    assert "last delivery" in kvorum(*pop, "sh", "-c", "exit 143", code=143)
    first, second = kvorum.json("queue", "list", "cli")["jobs"]
    assert (first["job"], first["state"], second["state"]) == (failing, "failed", "delayed")
    assert first["error"] == "ChildProcessError: exit code 143"
    listed = kvorum("queue", "list", "cli")
    assert "[red]\\x1b" in listed
    assert listed.endswith("0 waiting, 0 running, 1 delayed, 0 blocked, 1 failed\n")
    assert kvorum("queue", "retry", "cli") == "retried 1 job\n"
    kvorum("queue", "retry", "cli", str(failing), code=1)
    assert kvorum("queue", "remove", "cli", str(delayed)) == "removed 1 job\n"
    kvorum("queue", "remove", "cli", str(delayed), code=1)

    work = ("sh", "-c", "echo started; sleep 600")
    with started(cluster.endpoints, *pop, *work) as stopped:
        assert line_of(stopped) == "started"
    (job,) = kvorum.json("queue", "list", "cli")["jobs"]
    assert (job["state"], job["deliveries"]) == ("waiting", 0)
    assert "--yes" in kvorum("queue", "clear", "cli", code=2)
    assert kvorum.json("queue", "clear", "cli", "--yes") == {"removed": 1}


@pytest.mark.slow
def test_commands_add_a_job_once_and_wait_for_the_end(cluster, capfdbinary):
    kvorum = Shell(cluster.endpoints, capfdbinary)
    push = ("queue", "push", "once", "a.csv", "--remember", "30d")
    assert "--key" in kvorum(*push, code=2)
    assert kvorum.json(*push, "--key", "a")["job"]
    assert "jobs remained" in kvorum("queue", "wait", "once", "--timeout", "0.1", code=1)
    kvorum("queue", "pop", "once", "--deliveries-max", "1", "--", "false", code=1)
    assert "1 failed job" in kvorum("queue", "wait", "once", code=9)
    kvorum("queue", "retry", "once")
    kvorum("queue", "pop", "once")
    assert kvorum.json(*push, "--key", "a") == {"job": 0}
    assert kvorum("queue", "wait", "once") == ""
