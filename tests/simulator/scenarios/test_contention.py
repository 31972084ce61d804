"""Tests of transactions that retry because many clients write the same keys.

They check that every client gets a turn and that retries respect deadlines.
"""

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from kvorum import Conflict, DeadlineExceeded, Locked, OutOfBounds
from kvorum._kv.ranges.reservation import Reservation
from kvorum_proto.command_pb2 import TransactionPart
from kvorum_server.config.options import Config
from tests.simulator.scenarios.process_cluster import run_processes
from tests.simulator.world.scheduler import MILLISECOND

LAN = {"nodes": 3, "replicas": 3, "config": Config(), "encode_frames": 0.0}


async def add_one(t):
    item = await t.get("hot")
    t.put("hot", str(1 + (0 if item is None else int(item.value))))


@pytest.mark.parametrize("namespace", [None, "team"])
@pytest.mark.rotated(after=1)
def test_every_client_on_one_key_commits_within_two_queue_lengths(namespace):
    clients, waits = 24, []

    async def program(process):
        async with process.client(namespace=namespace) as kv:

            async def client():
                for _ in range(5):
                    before = len(waits)
                    await kv.run_transaction(add_one)
                    waits.append(len(waits) - before)

            await asyncio.gather(*(client() for _ in range(clients)))
            assert (await kv.get("hot")).value == b"%d" % (5 * clients)

    run_processes(program, **LAN)
    assert max(waits) <= 2 * clients


def test_function_that_writes_its_own_key_delays_itself_only_twice():
    async def program(process):
        async with process.client() as kv:

            async def conflict_with_itself(t):
                await add_one(t)
                await kv.increment("hot")

            started_at = process.loop.time()
            with pytest.raises(Conflict):
                await kv.run_transaction(conflict_with_itself, attempts_max=7, timeout=30)
            assert process.loop.time() - started_at < 6
            assert (await kv.get("hot")).value == b"7"

    run_processes(program, **LAN)


def test_cancelled_transaction_releases_its_reservation():
    async def program(process):
        async with process.client() as kv:
            attempts, reserved = 0, asyncio.Event()

            async def stall_at_fourth_attempt(t):
                nonlocal attempts
                attempts += 1
                await add_one(t)
                if attempts == 4:
                    reserved.set()
                    await asyncio.Event().wait()
                await kv.increment("hot")

            task = asyncio.create_task(kv.run_transaction(stall_at_fourth_attempt))
            await reserved.wait()
            with pytest.raises(Locked):
                await kv.put("hot", "blocked", timeout=0.05)
            task.cancel()
            await kv.put("hot", "free", timeout=0.2)

    run_processes(program, **LAN)


@pytest.mark.parametrize("method", ["run_transaction", "update"])
def test_retry_near_deadline_fails_with_a_definite_error(method):
    """The deadline must never interrupt the last commit, which would raise UnknownOutcome."""

    async def program(process):
        async with process.client() as kv:

            async def overtake(_):
                await kv.increment("hot")
                return b"0"

            async def overtaken(t):
                await add_one(t)
                await overtake(None)

            await kv.put("hot", "0")
            for step in range(12):
                timeout = 0.5 + step * 0.01
                if method == "update":
                    with pytest.raises(DeadlineExceeded):
                        await kv.update("hot", overtake, timeout=timeout)
                else:
                    with pytest.raises(Conflict):
                        await kv.run_transaction(overtaken, timeout=timeout)

    run_processes(program, **{**LAN, "config": Config(), "delay_min": 10_000})


def test_reservation_delays_a_plain_write():
    async def program(process):
        async with process.client() as kv:
            await kv.put("hot", "0")
            part = TransactionPart()
            part.reads.add(key=b"hot")
            reservation = Reservation(kv._caller, {1: part})
            assert await reservation.acquire(0.5, process.loop.time() + 1)
            started_at = process.loop.time()
            await kv.put("hot", "1")
            assert process.loop.time() - started_at > 0.4

    run_processes(program, **{**LAN, "config": Config()})


def test_reservation_keeps_its_place_in_all_groups_while_it_waits_in_one():
    async def program(process):
        async with process.client() as kv:
            keys = {(await kv.partition_of(key)).group: key for key in map(str, range(30))}
            await kv.put_many(dict.fromkeys(keys.values(), "0"))
            parts = {group: TransactionPart() for group in keys}
            for group, part in parts.items():
                part.reads.add(key=keys[group].encode())
                part.writes.add().put.key = keys[group].encode()
            reservation, deadline = Reservation(kv._caller, parts), process.loop.time() + 5
            acquiring = asyncio.create_task(reservation.acquire(0.5, deadline))
            await asyncio.sleep(0)
            # A backup goes first in group 1, after the reservation has been queued there.
            backup = Reservation(kv._caller, {1: TransactionPart(everything=True)})
            assert await backup.acquire(2.0, deadline)
            assert await acquiring
            assert process.loop.time() > deadline - 3.1
            assert await reservation.acquire(0.5, deadline)

    run_processes(program, **LAN, partitions=3)


def test_transactions_that_write_a_key_named_after_a_counter_all_commit():
    async def order(t):
        await add_one(t)
        t.put(b"order/" + (await t.get("hot")).value, "placed")

    async def program(process):
        async with process.client() as kv:

            async def client():
                for _ in range(3):
                    await kv.run_transaction(order)

            await asyncio.gather(*(client() for _ in range(16)))
            assert await kv.count(prefix="order/") == 48

    run_processes(program, **LAN, partitions=4, delay_min=5000)


@pytest.mark.parametrize("method", ["run_transaction", "update"])
@pytest.mark.parametrize(
    ("workers", "seconds"), [(12, 1.0), pytest.param(30, 0.25, marks=pytest.mark.rotated)]
)
def test_overloaded_key_keeps_half_of_its_throughput(method, workers, seconds):
    commits = []

    async def transact(t):
        await add_one(t)
        await asyncio.sleep(seconds)

    async def change(value):
        await asyncio.sleep(seconds)
        return str(int(value or 0) + 1)

    async def program(process):
        async def work(delay):
            await asyncio.sleep(delay)
            while process.loop.time() - start < 25:
                with suppress(Conflict, DeadlineExceeded, Locked):
                    if method == "update":
                        await kv.update("hot", change)
                    else:
                        await kv.run_transaction(transact)
                    commits.append(process.loop.time() - start)

        async with process.client(timeout=5) as kv:
            start = process.loop.time()
            await asyncio.gather(*(work(5 * number / workers) for number in range(workers)))
            assert int((await kv.get("hot")).value) == len(commits)

    run_processes(program, config=Config(), encode_frames=0.0)
    assert sum(15 < at < 25 for at in commits) >= 10 / seconds / 2


@pytest.mark.parametrize("timeout", [1e6, float("inf")])
def test_transaction_with_a_huge_timeout_commits_despite_a_steady_writer(timeout):
    async def add_slowly(t):
        await add_one(t)
        await asyncio.sleep(0.1)

    async def program(process):
        async with process.client() as kv:
            adding = asyncio.create_task(
                kv.run_transaction(add_slowly, attempts_max=6, timeout=timeout)
            )
            increments = 0
            while not adding.done():
                await kv.increment("hot")
                increments += 1
                await asyncio.sleep(0.02)
            await adding
            assert int((await kv.get("hot")).value) == increments + 1

    run_processes(program, config=Config())


@pytest.mark.parametrize(
    ("arrivals", "successes"), [([0, 0.1, 1.9], 3), ([0.4 * number for number in range(50)], 10)]
)
def test_slow_updates_use_the_available_time(arrivals, successes):
    async def change(value):
        await asyncio.sleep(2)
        return str(int(value or 0) + 1)

    async def program(process):
        async def update(delay):
            await asyncio.sleep(delay)
            with suppress(DeadlineExceeded):
                await kv.update("hot", change)

        async with process.client(timeout=5) as kv:
            await asyncio.gather(*map(update, arrivals))
            assert int((await kv.get("hot")).value) >= successes

    run_processes(program, config=Config())


def test_quick_update_keeps_its_turn_between_slow_ones():
    async def program(process):
        async def append(letter, delay, seconds):
            await asyncio.sleep(delay)
            await kv.update("hot", lambda value: asyncio.sleep(seconds, (value or b"") + letter))

        async with process.client(timeout=5) as kv:
            await asyncio.gather(append(b"a", 0, 3), append(b"b", 0.1, 0), append(b"c", 2, 3))
            assert (await kv.get("hot")).value == b"abc"

    run_processes(program, config=Config())


@pytest.mark.parametrize("writes", [True, False])
def test_slow_scan_gets_a_reservation_that_covers_its_function(writes):
    async def transfer(t):
        for key in "abcd":
            t.increment(key)

    async def report(t):
        assert len([item async for item in t.scan("a", "e")]) == 4
        await asyncio.sleep(1)
        if writes:
            t.put("total", "")

    async def program(process):
        async def repeat(call, pause):
            while not reporting.done():
                await call()
                await asyncio.sleep(pause)

        async with process.client(timeout=30) as kv:
            await kv.run_transaction(transfer)
            reporting = asyncio.create_task(kv.run_transaction(report, attempts_max=4))
            await asyncio.gather(
                repeat(lambda: kv.run_transaction(transfer), 0),
                repeat(lambda: kv.run_transaction(transfer), 0),
                repeat(lambda: kv.increment("a"), 0.2),
            )
            await reporting

    run_processes(program, config=Config(), partitions=3, delay_min=25 * MILLISECOND)


def test_function_whose_scans_stay_valid_runs_once_despite_contended_writes():
    runs = []

    async def order(t):
        runs.append([item async for item in t.scan(prefix="prices/")])
        await asyncio.sleep(0.5)
        for key in "abcd":
            t.increment(key)

    async def program(process):
        async with process.client(timeout=5) as kv:
            await asyncio.gather(*(kv.run_transaction(order) for _ in range(12)))

    run_processes(program, config=Config(), partitions=3, delay_min=5 * MILLISECOND)
    assert len(runs) == 12


@pytest.mark.parametrize(("is_fenced", "writers"), [(False, 1), (True, 1), (False, 4)])
@pytest.mark.rotated(after=1)
def test_write_is_applied_before_the_next_slow_reservation(is_fenced, writers):
    seconds = []

    async def rewrite(t):
        await t.get_many(list("abc"))
        await asyncio.sleep(1.5)
        for key in "abc":
            t.put(key, "transaction")

    async def program(process):
        async def work():
            while len(seconds) < 36 * writers:
                await kv.run_transaction(rewrite)

        async def write():
            for key in "abc" * 12:
                started_at = process.loop.time()
                await kv.put(key, "plain", holding=held if is_fenced else None)
                seconds.append(process.loop.time() - started_at)
                await asyncio.sleep(0.3)

        async with process.client(timeout=60) as kv, kv.lock("job") as held:
            await asyncio.gather(work(), work(), work(), *(write() for _ in range(writers)))

    run_processes(program, config=Config(), partitions=2, delay_min=4 * MILLISECOND)
    assert 1 < max(seconds) < 2


def test_reservation_that_no_longer_delays_plain_writes_is_replaced():
    durations = [1.3, 1.3, 1.3, 2.5, 1.3]  # the fourth attempt has the first reservation

    async def report(t):
        await t.get("hot")
        await asyncio.sleep(durations.pop(0))
        t.put("total", "")

    async def program(process):
        async with process.client(timeout=30) as kv:
            reporting = asyncio.create_task(kv.run_transaction(report, attempts_max=5))
            while not reporting.done():
                await kv.increment("hot")
                await asyncio.sleep(0.3)
            await reporting

    run_processes(program, config=Config())
    assert not durations


async def fail_same_compare(kv):
    with pytest.raises(Conflict):
        await kv.compare_and_set("leader", "standby", expected=None)


async def fail_new_compare(kv):
    with pytest.raises(Conflict):
        await kv.compare_and_set("leader", "standby", expected=str(await kv.increment("attempts")))


async def fail_in_another_partition(kv):
    group_of = kv._caller.dispatcher.table.group_of
    stock = next(key for key in "abcdefg" if group_of(key.encode()) != group_of(b"total"))

    async def buy():
        async with kv.transaction() as t:
            await t.get(stock)
            t.increment(stock, by=-1, minimum=0)
            t.increment("total")

    with pytest.raises(OutOfBounds):
        await buy()


@pytest.mark.parametrize("poll", [fail_same_compare, fail_new_compare, fail_in_another_partition])
def test_request_that_fails_once_a_second_does_not_stop_transactions(poll):
    committed_at = []

    async def add(t):
        await t.get_many(["leader", "total"])
        await asyncio.sleep(0.1)
        t.increment("total")

    async def program(process):
        async def work():
            while len(committed_at) < 60:
                await kv.run_transaction(add)
                committed_at.append(process.loop.time())

        async with process.client(timeout=30) as kv:
            await kv.put("leader", "active")
            workers = asyncio.gather(work(), work(), work())
            while not workers.done():
                await poll(kv)
                await asyncio.sleep(1)
            await workers

    run_processes(program, partitions=2, config=Config(), delay_min=4 * MILLISECOND)
    assert max(later - earlier for earlier, later in pairwise(committed_at)) < 1.5


@pytest.mark.parametrize("seconds", [1, 2])
def test_slow_update_gets_its_turn_between_contended_transactions(seconds):
    async def rewrite(t):
        entry = await t.get("key")
        await asyncio.sleep(0.2)
        t.put("key", entry.value)

    async def finish(_):
        await asyncio.sleep(seconds)
        return "done"

    async def program(process):
        async def work():
            while not updated.is_set():
                await kv.run_transaction(rewrite)

        updated = asyncio.Event()
        async with process.client(timeout=30) as kv:
            await kv.put("key", "")
            workers = asyncio.gather(work(), work(), work())
            await asyncio.sleep(2)
            await kv.update("key", finish, timeout=15)
            updated.set()
            await workers
            assert (await kv.get("key")).value == b"done"

    run_processes(program, config=Config(), delay_min=4 * MILLISECOND)


@pytest.mark.parametrize("expected", [None, "-1"])
def test_poller_does_not_keep_a_transaction_in_the_queue_after_the_contention(expected):
    durations = []

    async def slow_add(t):
        await add_one(t)
        await asyncio.sleep(0.1)

    async def program(process):
        async def work(end):
            while (started_at := process.loop.time()) < end:
                await kv.run_transaction(slow_add)
                durations.append(process.loop.time() - started_at)

        async def poll(end):
            while process.loop.time() < end:
                with suppress(Conflict):
                    await kv.compare_and_set("hot", "0", expected=expected)
                await asyncio.sleep(0.1)

        async with process.client(timeout=30) as kv:
            await kv.put("hot", "0")
            now = process.loop.time()
            await asyncio.gather(work(now + 1), work(now + 1), work(now + 10), poll(now + 10))

    run_processes(program, config=Config(), delay_min=MILLISECOND)
    assert max(durations[-10:]) < 0.2


def longest_call_seconds(calls, *, partitions=1):
    """Repeat the `calls` concurrently for six seconds, each with the client as its argument."""
    durations = []

    async def program(process):
        async def repeat(call):
            while (started_at := process.loop.time()) < end:
                await call(kv)
                durations.append(process.loop.time() - started_at)

        async with process.client(timeout=30) as kv:
            await kv.put_many({"total": "0", "leader": "active"})
            end = process.loop.time() + 6
            await asyncio.gather(*map(repeat, calls))

    run_processes(program, partitions=partitions, config=Config(), delay_min=4 * MILLISECOND)
    return max(durations)


async def add_to_total(kv):
    async def add(t):
        await t.get_many(["leader", "total"])
        await asyncio.sleep(0.1)
        t.increment("total")

    await kv.run_transaction(add)


def test_compare_that_would_have_failed_without_waiting_gets_no_turn():
    async def poll(kv):
        await fail_same_compare(kv)
        await asyncio.sleep(0.2)

    async def refresh(kv):
        await kv.put("leader", "active")
        await asyncio.sleep(0.1)

    assert longest_call_seconds([poll, refresh, *[add_to_total] * 6]) < 2


def test_retry_that_writes_other_keys_keeps_its_turn():
    async def order(kv):
        await asyncio.sleep(0.5)
        while True:
            with suppress(Conflict, Locked):
                async with kv.transaction() as t:
                    total = await t.get("total")
                    t.increment("total")
                    t.put(b"order/" + total.value, "")
                return

    assert longest_call_seconds([order, *[add_to_total] * 6]) < 2


def test_wait_in_one_partition_counts_in_the_next():
    def adding_in(groups):
        async def call(kv):
            group_of = kv._caller.dispatcher.table.group_of
            keys = {group_of(key.encode()): key for key in "abcdefg"}

            async def add(t):
                await t.get(keys[2])
                await asyncio.sleep(0.1)
                for group in groups:
                    t.increment(keys[group])

            await kv.run_transaction(add)

        return call

    assert longest_call_seconds([adding_in([1, 2]), adding_in([2])] * 6, partitions=2) < 3


def test_increment_with_a_ttl_ends_its_turn():
    async def count(kv):
        await kv.increment("total", ttl=60)
        await asyncio.sleep(0.2)

    assert longest_call_seconds([count, *[add_to_total] * 6]) < 2
