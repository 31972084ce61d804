"""`Queue.work` in worker processes, through signals, outages and a new cluster."""

import asyncio
import shutil
import signal
import sys
import threading
from contextlib import asynccontextmanager, suppress
from queue import SimpleQueue

import pytest

from kvorum import Client, DeadlineExceeded, LeaseLost
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, running_cluster

WORKER = """
import asyncio, signal, sys, threading, time
import kvorum

stop = threading.Event()

def request_stop(number, frame):
    stop.set()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    print("stopping", flush=True)

def record(t, job):
    t.increment("done/" + job.text)
    t.finish(job)

def process(job):
    print("started", job.text, flush=True)
    time.sleep({"hung": 600}.get(job.text, 0.02))
    if job.text == "bad":
        raise ValueError("cannot process it")
    with kv.transaction() as t:
        record(t, job)

async def work():
    async def process(job):
        print("started", job.text, flush=True)
        await asyncio.sleep(0.02)
        async with kv.transaction() as t:
            record(t, job)

    async with kvorum.AsyncClient(sys.argv[1], timeout=1) as kv:
        await kv.queue("jobs", ttl=3, retry_delay=0.1).work(process, stop=stop)

signal.signal(signal.SIGTERM, request_stop)
signal.signal(signal.SIGINT, request_stop)
if sys.argv[2] == "async":
    asyncio.run(work())
else:
    with kvorum.Client(sys.argv[1], timeout=1) as kv:
        kv.queue("jobs", ttl=3, retry_delay=0.1).work(process, stop=stop)
"""


@asynccontextmanager
async def worker(cluster, kind="blocking"):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WORKER, cluster.endpoints, kind, stdout=pipe, stderr=pipe
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def read_until(stream, text):
    await asyncio.wait_for(stream.readuntil(text.encode()), WAIT_TIMEOUT_SECONDS)


async def exit_code(process):
    return await asyncio.wait_for(process.wait(), WAIT_TIMEOUT_SECONDS)


@pytest.mark.parametrize("kind", ["blocking", "async"])
@pytest.mark.rotated(after=1)
async def test_every_job_is_done_once_through_sigterm_a_failover_and_an_outage(tmp_path, kind):
    names = []

    async def put(phase):
        batch = [f"{phase} {number}" for number in range(20)]
        async with cluster.client() as kv:
            await kv.queue("jobs").put_many(batch)
        names.extend(batch)

    async with running_cluster(tmp_path) as cluster:
        async with worker(cluster, kind) as first:
            await put("sigterm")
            await read_until(first.stdout, "started sigterm")
            first.terminate()
            assert await exit_code(first) == 0
        async with worker(cluster, kind) as second:
            await put("failover")
            await read_until(second.stdout, "started failover")
            (await cluster.leader()).kill()
            await put("outage")
            await read_until(second.stdout, "started outage")
            for node in cluster.nodes:
                if node.running:
                    node.kill()
            await read_until(second.stderr, "cannot take a job")
            cluster.start()
            await put("restart")
            async with cluster.client() as kv:

                async def is_empty():
                    assert second.returncode is None
                    return await kv.queue("jobs").size() == 0

                await eventually(is_empty, "all jobs are done")
                done = {item.key: item.value async for item in kv.scan(prefix="done/")}
    assert done == {f"done/{name}".encode(): b"1" for name in names}


async def test_worker_prints_a_failure_and_exits_when_its_cluster_is_replaced(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, worker(cluster) as process:
        async with cluster.client() as kv:
            await kv.queue("jobs").put("bad")
        await read_until(process.stderr, "ValueError: cannot process it")
        (node,) = cluster.nodes
        node.kill()
        shutil.rmtree(node.data)
        node.start()
        assert await exit_code(process) == 1
        assert b"WrongCluster" in await process.stderr.read()


async def test_second_interrupt_ends_a_hung_job_without_counting_it(cluster, kv):
    queue = kv.queue("jobs")
    job_id = await queue.put("hung")
    async with worker(cluster) as process:
        await read_until(process.stdout, "started hung")
        process.send_signal(signal.SIGINT)
        await read_until(process.stdout, "stopping")
        process.send_signal(signal.SIGINT)
        assert await exit_code(process) == -signal.SIGINT
    job = await queue.job(job_id)
    await queue.clear()
    assert (job.state, job.deliveries) == ("waiting", 0)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_blocking_client_does_not_finish_the_job_of_an_async_function(cluster):
    stop = threading.Event()

    async def process(job):
        raise AssertionError("it is never awaited")

    def wrapper(job):
        stop.set()
        return process(job)

    with Client(cluster.endpoints) as kv:
        queue = kv.queue("not awaited")
        queue.put("job")
        with pytest.raises(TypeError, match="use AsyncClient"):
            queue.work(process)
        queue.work(wrapper, stop=stop)
        assert queue.clear() == 1


def test_time_limit_of_a_signal_handler_fails_only_its_job(cluster):
    stop = threading.Event()

    def time_out(number, frame):
        raise TimeoutError

    def process(job):
        if job.text == "slow":
            signal.raise_signal(signal.SIGUSR1)
        stop.set()

    previous = signal.signal(signal.SIGUSR1, time_out)
    try:
        with Client(cluster.endpoints) as kv:
            queue = kv.queue("limited", deliveries_max=1)
            queue.put_many(["slow", "fast"])
            queue.work(process, stop=stop)
            assert (queue.size(), queue.clear("failed")) == (0, 1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.fixture
def blocking(cluster):
    with Client(cluster.endpoints, timeout=30) as kv:
        yield kv


def test_blocking_loops_run_concurrently_and_keep_each_group_in_order(blocking):
    queue, stop, together = blocking.queue("loops"), threading.Event(), threading.Barrier(3)
    seen = {group: [] for group in (b"a", b"b", b"c")}

    def process(job):
        together.wait(timeout=30)
        seen[job.group].append(job.text)
        if job.text == "3":
            stop.set()

    for group in seen:
        queue.put_many(list("1234"), group=group)
    queue.work(process, stop=stop, concurrency=3)
    assert list(seen.values()) == [list("123")] * 3
    assert [(job.text, job.state, job.deliveries) for job in queue.jobs()] == [
        ("4", "waiting", 0)
    ] * 3


def test_exit_of_one_blocking_loop_waits_for_the_other_jobs(blocking):
    queue, together, finished = blocking.queue("exiting"), threading.Barrier(2), []

    def process(job):
        together.wait(timeout=30)
        if job.text == "exit":
            raise SystemExit
        while blocking.queue("exiting").counts().running > 1:
            pass
        finished.append(job.text)

    queue.put_many(["exit", "slow"])
    with pytest.raises(SystemExit):
        queue.work(process, concurrency=2)
    assert finished == ["slow"]
    assert [job.text for job in queue.jobs()] == ["exit"]


@pytest.mark.parametrize("concurrency", [1, 2])
def test_hung_thread_fails_its_job_and_ends_the_call_after_the_others(blocking, concurrency):
    queue = blocking.queue(f"hanging {concurrency}", deliveries_max=1)
    may_continue, outcomes = threading.Event(), SimpleQueue()

    def process(job):
        if job.text == "hung":
            may_continue.wait(WAIT_TIMEOUT_SECONDS)
            try:
                outcomes.put(blocking.put("late", ""))
            except LeaseLost as error:
                outcomes.put(error)

    queue.put_many(["quick", "hung"])
    with pytest.raises(DeadlineExceeded, match="restart the process"):
        queue.work(process, concurrency=concurrency, time_limit=1)
    may_continue.set()
    assert isinstance(outcomes.get(timeout=WAIT_TIMEOUT_SECONDS), LeaseLost)
    (job,) = queue.jobs()
    assert (job.state, job.deliveries) == ("failed", 1)
    assert "time limit of 1 s" in job.error


def test_blocking_batch_processes_each_key_once(blocking):
    queue, done = blocking.queue("batch", deliveries_max=1), []
    for files in (["a", "b"], ["a", "b", "c"]):
        queue.put_many(files, keys=files, remember=60)
        queue.work(lambda job: done.append(job.text), concurrency=2, until_empty=True)
        queue.join(timeout=0)
    assert sorted(done) == ["a", "b", "c"]
