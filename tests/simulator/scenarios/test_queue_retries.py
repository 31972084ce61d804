"""Delayed and failed jobs, the repair of queues, and queues beside stalled transactions."""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace

import pytest

from kvorum import (
    JSON,
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    LimitExceeded,
    Locked,
    OutOfBounds,
    QueueCounts,
)
from kvorum._core.results import DECIDED, PREPARED
from kvorum._io.transaction_ids import new_identity
from kvorum._kv.jobs import Completion
from kvorum._kv.new_jobs import NewJob
from kvorum._recipes.contender import contend
from kvorum._recipes.queues.claims import KEYS_READ, WATCHERS
from kvorum._recipes.queues.deliveries import JITTER_SHARE, WARNING_DELIVERIES
from kvorum._recipes.queues.repair import CHANGED_PAGE_JOBS, LISTED_PAGE_JOBS
from kvorum._recipes.queues.schedule import CHECK_SECONDS, MOVES_MAX
from kvorum._recipes.queues.timer import TakeTimer
from kvorum._transactions.appends import appends_of
from kvorum_proto.command_pb2 import CommandBatch, Decide, Prepare
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_client, run_processes
from tests.simulator.world.scheduler import MILLISECOND

SLACK = CHECK_SECONDS + 0.1


def now():
    return asyncio.get_running_loop().time()


async def consume(queue, timeout=None):
    async with queue.take(timeout=timeout) as job:
        return job.value


async def fail(queue, error=None):
    """Fail the next job, and return its value."""
    error = error or ConnectionError("down")
    with suppress(type(error)):
        async with queue.take() as job:
            value = job.value
            raise error
    return value


async def hang(queue):
    async with queue.take():
        await asyncio.sleep(60)


async def states(queue):
    return [(job.value, job.state, job.deliveries) async for job in queue.jobs()]


def test_failing_job_waits_longer_each_time_while_others_proceed():
    async def program(kv):
        queue = kv.queue("q", retry_delay=1, deliveries_max=4)
        job_id, _ = await queue.put_many(["webhook", "healthy"])
        times = []
        for delivery in range(4):
            assert await fail(queue) == b"webhook"
            times.append(now())
            if not delivery:
                assert await queue.size() == 2
                assert await consume(queue, timeout=0) == b"healthy"
        for pause, (earlier, later) in zip((1, 2, 4), itertools.pairwise(times), strict=True):
            assert pause - 0.1 <= later - earlier <= pause * (1 + JITTER_SHARE) + SLACK
        (job,) = [job async for job in queue.jobs("failed")]
        assert (job.id, job.deliveries, job.error) == (job_id, 4, "ConnectionError: down")
        assert await queue.size() == 0
        assert await queue.retry() == 1
        async with queue.take(timeout=0) as again:
            assert (again.id, again.deliveries) == (job_id, 1)

    run_client(program, namespace="team")


def test_deliveries_that_lose_their_consumer_count():
    async def program(kv):
        queue = kv.queue("q", deliveries_max=2)
        await queue.put_many(["killer", "next"])
        for _ in range(2):
            with pytest.raises(LeaseLost):
                async with queue.take() as job:
                    await kv.revoke_lease(job._taken.contender.kept_lease.lease)
        assert await consume(queue, timeout=0) == b"next"
        assert await states(queue) == [(b"killer", "failed", 2)]

    run_client(program)


@pytest.mark.parametrize(
    ("error", "expected"),
    [(asyncio.CancelledError(), ("waiting", 0)), (SystemExit(1), ("failed", 1))],
)
def test_only_a_cancellation_keeps_the_deliveries_of_a_job(error, expected):
    async def program(kv):
        queue = kv.queue("q", retry_delay=60, deliveries_max=1)
        await queue.put("job")
        await fail(queue, error)
        assert await states(queue) == [(b"job", *expected)]

    run_client(program)


@pytest.mark.parametrize("cancellations", [0, 1, 2])
def test_worker_that_stops_without_awaiting_its_task_keeps_the_deliveries(cancellations):
    async def program(process):
        async with process.client() as kv:
            await kv.queue("q").put("job")
            working = asyncio.create_task(hang(kv.queue("q", deliveries_max=1)))
            await asyncio.sleep(1)
            for _ in range(cancellations):  # AnyIO cancels a task again at every await
                await asyncio.sleep(0)
                working.cancel()
            if cancellations == 2:
                await asyncio.wait([working])
        await asyncio.gather(working, return_exceptions=True)
        async with process.client() as kv:
            assert await states(kv.queue("q")) == [(b"job", "waiting", 0)]

    run_processes(program)


def test_time_limit_around_the_block_does_not_retry_a_job_forever():
    async def program(process):
        expected = [("waiting", 0)] * 3 + [("waiting", 1), ("failed", 2)]
        async with process.client() as operator:
            await operator.queue("q").put("job")
            for _ in range(2):
                for state in expected:
                    # Each run has a new client, as with `timeout 1 kvorum queue pop`.
                    async with process.client() as kv:
                        with suppress(TimeoutError):
                            await asyncio.wait_for(hang(kv.queue("q", deliveries_max=2)), 1)
                    assert await states(operator.queue("q")) == [(b"job", *state)]
                assert await operator.queue("q").retry() == 1

    run_processes(program, config=QUIET_CONFIG)


@pytest.mark.parametrize("is_registered", [False, True])
def test_cancelled_claim_does_not_count_a_delivery(is_registered):
    async def program(kv):
        outcomes = set()
        for step in range(30):
            queue = kv.queue(str(step))
            await queue.put("job")
            queue._deliveries._claims._expects_free_job = not is_registered
            job = queue.take()
            taking = asyncio.create_task(job.__aenter__())
            await asyncio.sleep(step * 0.0007)
            outcomes.add(taking.cancel())
            with suppress(asyncio.CancelledError):
                await taking
                await job.__aexit__(None, None, None)
            await asyncio.sleep(0.1)
            assert await states(queue) in ([], [(b"job", "waiting", 0)])
        assert outcomes == {True, False}

    run_client(program, partitions=1)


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


def test_job_that_keeps_failing_without_options_logs_one_warning():
    class Log(list):
        def warning(self, message, *arguments):
            self.append(message % arguments)

        debug = info = lambda *_: None

    async def program(kv):
        log = Log()
        kv._caller.environment = replace(kv._caller.environment, log=log)
        await kv.queue("q").put("job")
        for _ in range(3 * WARNING_DELIVERIES):
            await fail(kv.queue("q"))
        (line,) = log
        assert "'q'" in line
        assert "retry_delay and deliveries_max" in line

    run_client(program)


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


@pytest.mark.parametrize("ahead", [WATCHERS, KEYS_READ - 2])
def test_sleeping_consumer_takes_its_job_instead_of_timing_out(ahead):
    async def program(kv):
        queue = kv.queue("q")
        for _ in range(ahead):  # these consumers never claim their jobs
            await contend(kv._recipes.leases, queue._keys.consumer, ttl_ms=60_000)
        taking = asyncio.create_task(consume(queue, timeout=1))
        await asyncio.sleep(0.5)
        await queue.put_many(["other"] * ahead + ["own"])
        assert await taking == b"own"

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


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_next_put_does_not_overtake_the_jobs_of_a_transaction(protocol):
    async def program(kv):
        queues = [kv.queue(name) for name in "abcdef"]
        for number in range(0, 20, 2):
            async with kv.transaction(protocol=protocol) as t:
                for queue in queues:
                    t.enqueue(queue, str(number))
            await asyncio.gather(*(queue.put(str(number + 1)) for queue in queues))
        for queue in queues:
            assert [int(job.value) async for job in queue.jobs()] == list(range(20))

    run_client(program)


@pytest.mark.parametrize("state", [None, "waiting", "running", "delayed", "failed"])
def test_clear_removes_the_jobs_in_a_state_with_all_their_keys(state):
    async def program(kv):
        queue = kv.queue("q", deliveries_max=1)
        await queue.put_many(["failed", "running", "waiting"])
        await queue.put("delayed", delay=100)
        await fail(queue)
        with suppress(LeaseLost):
            async with queue.take():
                before = {job.state: job.value.decode() async for job in queue.jobs()}
                assert list(before) == list(before.values())
                assert await queue.clear(state) == (1 if state else 4)
                left = [job.state async for job in queue.jobs()]
                assert left == [name for name in before if state not in (None, name)]
        await queue.clear()
        assert await kv.count(prefix=kv._recipes.prefix_of("queue", "q")) == 0

    run_client(program)


def test_listing_and_clearing_span_pages():
    async def program(kv):
        queue = kv.queue("q")
        ids = await queue.put_many(["job"] * (CHANGED_PAGE_JOBS + 1), delay=100)
        limit = LISTED_PAGE_JOBS + 1
        assert [job.id async for job in queue.jobs("delayed", limit=limit)] == ids[:limit]
        assert await queue.clear() == len(ids)
        assert await queue.size() == 0

    run_client(program, partitions=1)


def test_removal_of_a_running_job_cancels_its_block():
    async def program(kv):
        queue = kv.queue("q", ttl=3, cancel_on_loss=True)
        job_id = await queue.put("job")
        working = asyncio.create_task(hang(queue))
        await asyncio.sleep(0.5)
        assert await queue.remove(job_id)
        with pytest.raises(LeaseLost):
            await asyncio.wait_for(working, 3)

    run_client(program)


def test_removed_running_job_has_no_effects():
    async def program(kv):
        queue = kv.queue("q", retry_delay=1)
        job_id = await queue.put("job")

        async def work():
            async with queue.take() as job, kv.transaction() as t:
                t.finish(job)
                t.put("effect", "")
                assert await queue.remove(job_id)

        with pytest.raises(LeaseLost):
            await work()
        assert await kv.get("effect") is None
        assert await states(queue) == []
        assert not await queue.remove(job_id)

    run_client(program)


@pytest.mark.parametrize("options", [{}, {"retry_delay": 1}])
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
        assert await states(queue) == [(b"job", "delayed" if options else "waiting", 1)]

    run_client(program)


@pytest.mark.parametrize("error", [ConnectionError, InvalidRequest, OutOfBounds])
def test_caught_error_deletes_the_job_only_without_options_and_with_valid_reads(error):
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
        assert await jobs_left(kv, kv.queue("a")) == []
        assert await jobs_left(kv, kv.queue("b"), is_stale=True) == ["waiting"]
        assert await jobs_left(kv, kv.queue("c", retry_delay=1)) == ["delayed"]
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
        assert await states(queue) == [(b"job", "waiting", 1)]

    run_client(program, partitions=1)


def test_caught_size_limit_deletes_the_job_but_a_capacity_limit_returns_it():
    async def jobs_left(kv, key, value, **options):
        queue = kv.queue("q")
        await queue.put("job")
        async with queue.take() as job:
            with suppress(LimitExceeded):
                async with kv.transaction() as t:
                    t.finish(job)
                    t.put(key, value, **options)
        return await queue.size()

    async def program(process):
        async with process.client() as kv, kv.lease(ttl=60) as lease:
            assert await jobs_left(kv, "k" * 100_000, "") == 0  # rejected by the node
            assert await jobs_left(kv, "key", "v" * 3_000_000) == 0  # rejected by the client
            await kv.put("first", "", lease=lease)
            await kv.put("second", "", lease=lease)
            assert await jobs_left(kv, "third", "", lease=lease) == 1

    run_processes(program, config=replace(QUIET_CONFIG, lease_keys_max=2))


def test_caught_error_deletes_the_job_if_its_reads_are_too_large_to_validate():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("job")
        async with queue.take() as job:
            with suppress(LimitExceeded):
                async with kv.transaction() as t:
                    t.finish(job)
                    await t.get_many([f"{number:1000}" for number in range(2500)])
        assert await states(queue) == []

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
        assert await states(queue) == [(b"job", "waiting", 1)]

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
        assert await states(queue) == [(b"job", "waiting", 1)]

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


def test_timeout_of_a_take_never_counts_a_delivery():
    async def race(kv, delay):
        """Return whether a job that is put after `delay` was taken in time."""
        queue = kv.queue(str(delay))
        taking = asyncio.create_task(consume(queue, timeout=0.02))
        await asyncio.sleep(delay)
        await queue.put("job")
        with suppress(DeadlineExceeded):
            return await taking == b"job"
        await asyncio.sleep(1)
        assert await states(queue) == [(b"job", "waiting", 0)]
        return False

    async def program(kv):
        assert {await race(kv, step * 0.0005) for step in range(80)} == {True, False}

    run_client(program)


def test_paused_timer_expires_only_after_it_resumes():
    async def take(timer):
        async with timer.running("no job arrived"):
            timer.begin()
            timer.pause()
            await asyncio.sleep(3)
            timer.resume()
            await asyncio.sleep(60)

    async def program(_):
        started = now()
        with pytest.raises(DeadlineExceeded, match="no job arrived for 1 s"):
            await take(TakeTimer(1, grace_seconds=5))
        assert 3 <= now() - started < 3.2

    run_client(program, partitions=1)


async def prepare(kv, queue, writes, *, shares_appends):
    """Prepare `writes` in the partition of `queue`, and return a function that commits them."""
    caller = kv._caller
    group = (await caller.table("put", None)).group_of(queue._keys.job)
    primary = group % 4 + 1
    identity = await new_identity(caller, primary, now() + 20)
    part = {"writes": writes, "shares_appends": shares_appends}
    batch = CommandBatch(submissions=[{"prepare": Prepare(transaction=identity, part=part)}])
    await caller.command_on(queue._keys.job, batch, PREPARED, None)

    async def commit():
        decide = Decide(transaction=identity, commit=True, participants=[group])
        batch = CommandBatch(submissions=[{"decide": decide}])
        await caller.command(caller.dispatcher.route(primary), batch, DECIDED, None)

    return commit


async def prepare_append(kv, queue, value, *, shares_appends):
    puts = await appends_of(kv._caller, [NewJob(queue, value, 0)], 5)
    return await prepare(kv, queue, [{"put": put} for put in puts], shares_appends=shares_appends)


def test_stalled_append_blocks_neither_producers_nor_consumers_but_the_size():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("older")
        commit = await prepare_append(kv, queue, b"stalled", shares_appends=True)
        started = now()
        await queue.put("newer")
        async with kv.transaction() as t:
            for name in ("a", "b", "c", "q"):
                t.enqueue(kv.queue(name), "enqueued")
        taken = [await consume(queue, timeout=0) for _ in range(3)]
        assert taken == [b"older", b"newer", b"enqueued"]
        assert await queue.clear() == 0
        assert await queue.counts() == QueueCounts(0, 0, 0, 0, 0)
        assert now() - started < 1
        with pytest.raises((DeadlineExceeded, Locked)):
            await queue.size(timeout=1)
        waiting = asyncio.create_task(consume(queue, timeout=0))
        await asyncio.sleep(2)
        await commit()
        assert await waiting == b"stalled"

    run_client(program)


def test_append_of_an_older_client_blocks_producers_but_not_consumers():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put("older")
        await prepare_append(kv, queue, b"stalled", shares_appends=False)
        assert await consume(queue, timeout=0) == b"older"
        with pytest.raises((DeadlineExceeded, Locked)):
            await queue.put("newer", timeout=1)
        with pytest.raises(DeadlineExceeded, match="no job arrived"):
            await consume(queue, timeout=1)

    run_client(program)


def test_stalled_finish_blocks_neither_other_consumers_nor_inspection():
    async def program(kv):
        queue = kv.queue("q")
        await queue.put_many(["stalled", "next"])
        async with queue.take() as job:
            completion: Completion = job._taken.completion
            deletes = [{"delete": {"key": bytes(key)}} for key in completion.keys]
            commit = await prepare(kv, queue, deletes, shares_appends=False)
            started = now()
            assert await consume(queue) == b"next"
            with pytest.raises(DeadlineExceeded):
                await consume(queue, timeout=0)
            assert now() - started < 0.2
            await asyncio.sleep(2)
            for staleness in (None, 0, 1):
                assert await queue.counts(max_staleness=staleness) == QueueCounts(0, 1, 0, 0, 0)
                (listed,) = [info async for info in queue.jobs(max_staleness=staleness)]
                assert (listed.id, listed.state) == (job.id, "running")
            await queue.put("unwanted")
            assert await queue.clear("waiting") == 1
            await commit()
            completion.transactions += 1

    run_client(program)


def test_options_are_rejected_below_level_8_and_lose_nothing():
    async def program(kv):
        await kv.queue("q").put("job")
        with pytest.raises(InvalidRequest, match="level 8"):
            await consume(kv.queue("q", retry_delay=1))
        with pytest.raises(InvalidRequest, match="level 8"):
            await kv.queue("q").put("delayed", delay=1)
        with pytest.raises(InvalidRequest, match="level 8"):
            async with kv.transaction() as t:
                t.enqueue(kv.queue("q"), "delayed", delay=1)
        assert await states(kv.queue("q")) == [(b"job", "waiting", 0)]

    run_client(program, level=7)


def test_invalid_options_are_rejected():
    async def program(kv):
        for options in ({"deliveries_max": 0}, {"retry_delay": -1}, {"retry_delay": float("nan")}):
            with pytest.raises(InvalidRequest, match=next(iter(options))):
                kv.queue("q", **options)
        with pytest.raises(InvalidRequest, match="at most ten years"):
            await kv.queue("q").put("job", delay=1_800_000_000)
        with pytest.raises(InvalidRequest, match="state is 'dead'"):
            await kv.queue("q").clear("dead")

    run_client(program)
