"""Reads across partitions beside shared increments, at past times, and during failures."""

import asyncio
import itertools
import random

import pytest

from kvorum import Locked, Unavailable
from kvorum._archive.state import archived_state
from kvorum._kv.ranges import cuts
from kvorum._kv.ranges.reservation import HOLD_SECONDS_MIN, Reservation
from kvorum_proto.text.times import from_microseconds
from tests.archive_model.archiving import archive
from tests.archive_model.contents import contents_of
from tests.archive_model.history import merged
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client
from tests.simulator.world.scheduler import MILLISECOND, SECOND

KEYS = [f"bank/{number}" for number in range(4)]


async def pay(kv, chance, protocol="2pc", keys=KEYS):
    source, target = chance.sample(keys, 2)
    amount = chance.randrange(1, 10**6)

    async def move(t):
        t.increment(source, -amount)
        t.increment(target, amount)

    await kv.run_transaction(move, protocol=protocol)


def test_past_states_have_whole_transactions_beside_shared_increments(tmp_path):
    async def program(site):
        async def work(seed):
            chance = random.Random(seed)
            for _ in range(15):
                await pay(site.kv, chance, chance.choice(("2pc", "3pc")))

        await site.kv.put_many(dict.fromkeys(KEYS, "0"))
        await asyncio.sleep(3)
        site.set_jitter(0.003)
        start_us = site.now_us
        await asyncio.gather(*map(work, range(6)))
        times = range(start_us, site.now_us, (site.now_us - start_us) // 30)
        states = set()
        for time_us in times:
            items = site.kv.scan(prefix="bank/", revision=from_microseconds(time_us))
            states.add(tuple([int(item.value) async for item in items]))
        assert {sum(state) for state in states} == {0}
        assert len(states) > 10, "each state must end near its time"
        return times

    location, times = archive(tmp_path / "archive", program)
    states = set()
    for time_us in times:
        with archived_state(location, from_microseconds(time_us), lambda _: None) as state:
            items = merged(contents_of(state.file)[0])
        states.add(tuple(int(value) for value, *_ in items.values()))
    assert {sum(state) for state in states} == {0}
    assert len(states) > 10, "each state must end near its time"


def test_steady_shared_increments_starve_no_other_request():
    async def program(kv):
        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance)

        workers = [asyncio.create_task(work(seed)) for seed in range(16)]
        await asyncio.sleep(0.1)
        for key in KEYS:
            assert await kv.get(key, timeout=0.5)
            await kv.increment(key, 0, timeout=0.5)
        assert sum([int(item.value) async for item in kv.scan(prefix="bank/", timeout=0.5)]) == 0
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)


@pytest.mark.parametrize("plain_group", [1, 4])
@pytest.mark.rotated(after=1)
def test_scan_checks_every_changed_partition_for_transactions(plain_group):
    async def program(kv):
        keys = [f"bank/{number}" for number in range(30)]
        groups = {key: (await kv.partition_of(key)).group for key in keys}
        plain = next(key for key, group in groups.items() if group == plain_group)
        accounts = [key for key, group in groups.items() if group != plain_group]

        async def put():
            while True:
                await kv.put(plain, "0")

        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance, keys=accounts)

        tasks = [asyncio.create_task(one) for one in (put(), put(), put(), *map(work, range(4)))]
        for _ in range(40):
            assert sum([int(item.value) async for item in kv.scan(prefix="bank/")]) == 0
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    run_client(program)


def test_scan_that_loses_its_reservation_reads_whole_transactions(monkeypatch):
    """A leader change loses a reservation. Here, two of every three are released instead."""
    acquire, numbers = Reservation.acquire, itertools.count(1)

    async def acquire_and_lose(self, hold_seconds, deadline):
        is_acquired = await acquire(self, hold_seconds, deadline)
        if next(numbers) % 3:
            self.release()
            await asyncio.sleep(0.01)  # the transactions resume
        return is_acquired

    monkeypatch.setattr(Reservation, "acquire", acquire_and_lose)

    async def program(kv):
        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance)

        workers = [asyncio.create_task(work(seed)) for seed in range(6)]
        for _ in range(30):
            assert sum([int(item.value) async for item in kv.scan(prefix="bank/")]) == 0
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)
    assert next(numbers) > 30, "too few scans needed a reservation"


def test_scan_whose_history_is_compacted_before_its_check_reads_whole_transactions(monkeypatch):
    is_whole = cuts._is_whole

    async def program(kv):
        async def compact_and_check(timeline, floor, cut):
            for group, revision in cut.revisions.items():
                if revision > floor[group]:
                    await kv.compact(revision, group=group)
            return await is_whole(timeline, floor, cut)

        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance)

        monkeypatch.setattr(cuts, "_is_whole", compact_and_check)
        workers = [asyncio.create_task(work(seed)) for seed in range(6)]
        for _ in range(30):
            assert sum([int(item.value) async for item in kv.scan(prefix="bank/")]) == 0
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)


def test_scan_and_count_download_no_value_under_their_reservation(monkeypatch):
    acquire, release, start_page = Reservation.acquire, Reservation.release, cuts.start_page
    is_reserved, reserved_reads = False, []

    async def noted_acquire(self, *arguments):
        nonlocal is_reserved
        is_reserved = is_reserved or asyncio.current_task().get_name() == "reader"
        return await acquire(self, *arguments)

    def noted_release(self):
        nonlocal is_reserved
        is_reserved = is_reserved and asyncio.current_task().get_name() != "reader"
        release(self)

    def noted_page(caller, group, query, *arguments):
        if is_reserved:
            reserved_reads.append(query.range)
        return start_page(caller, group, query, *arguments)

    monkeypatch.setattr(Reservation, "acquire", noted_acquire)
    monkeypatch.setattr(Reservation, "release", noted_release)
    monkeypatch.setattr(cuts, "start_page", noted_page)

    async def program(kv):
        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance)

        asyncio.current_task().set_name("reader")
        await kv.put_many(dict.fromkeys(KEYS, "0"))
        workers = [asyncio.create_task(work(seed)) for seed in range(8)]
        for _ in range(5):
            assert sum([int(item.value) async for item in kv.scan(prefix="bank/")]) == 0
            assert await kv.count(prefix="bank/") == len(KEYS)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)
    assert {(read.limit, read.keys_only) for read in reserved_reads if not read.count_only} == {
        (1, True)
    }


def test_transactions_resume_as_soon_as_a_reader_releases_its_range():
    async def program(kv):
        committed = asyncio.Event()

        async def work(seed):
            chance = random.Random(seed)
            while True:
                await pay(kv, chance)
                committed.set()

        workers = [asyncio.create_task(work(seed)) for seed in range(6)]
        for _ in range(10):
            await kv.count(prefix="bank/")
            committed.clear()
            await asyncio.wait_for(committed.wait(), 0.03)  # virtual time, well below a tick
            await asyncio.sleep(0.02)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)


@pytest.mark.parametrize("minimum", [None, -(10**9)])
@pytest.mark.rotated(after=1)
def test_plain_count_in_a_contended_transaction_does_not_wait_for_it(minimum):
    async def program(kv):
        async def work(seed):
            chance = random.Random(seed)

            async def move(t):
                for key, amount in zip(chance.sample(KEYS, 2), (-1, 1), strict=True):
                    t.increment(key, amount, minimum=minimum)

            while True:
                await kv.run_transaction(move)

        async def rewrite(t):
            item = await t.get(KEYS[1])
            await kv.count(prefix="bank/")
            t.put(KEYS[1], item.value)

        await kv.put_many(dict.fromkeys(KEYS, "0"))
        workers = [asyncio.create_task(work(seed)) for seed in range(6)]
        for _ in range(8):
            await asyncio.sleep(0.01)
            await kv.run_transaction(rewrite, timeout=HOLD_SECONDS_MIN)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    run_client(program)


def test_scan_reports_a_transaction_in_doubt_at_its_deadline():
    errors = []

    async def commit(process):
        async with process.client() as kv, kv.transaction() as t:
            for key in KEYS:
                t.increment(key)

    async def scan(process):
        async with process.client() as kv:
            try:
                await kv.count(prefix="bank/", timeout=0.5)
            except Locked as error:
                errors.append(error)
            values = {item.value async for item in kv.scan(prefix="bank/", timeout=60)}
            assert len(values) <= 1

    with quiet_cluster(partitions=4) as setup:
        for milliseconds in itertools.count(1):
            victim = setup.enter(commit)
            victim.start()
            setup.scheduler.run(until=setup.scheduler.now + milliseconds * MILLISECOND)
            if victim.has_ended:
                break
            victim.kill()
            setup.enter(scan).start()
            setup.finish()
    assert errors


def test_scan_reports_a_dead_partition_at_its_deadline():
    async def scan(process):
        async with process.client() as kv:
            await kv.count()
            await asyncio.sleep(2)
            started = asyncio.get_running_loop().time()
            with pytest.raises((Unavailable, TimeoutError)):
                await kv.snapshot(timeout=1)
            assert asyncio.get_running_loop().time() - started < 1.1

    with quiet_cluster(nodes=4, partitions=4, replicas=1) as setup:
        setup.enter(scan).start()
        setup.scheduler.run(until=setup.scheduler.now + SECOND)
        node = setup.cluster.holders(setup.cluster.key_groups[-1])[0]
        node.crash(power_loss=False)
        setup.scheduler.run(until=setup.scheduler.now + 5 * SECOND)
        node.start()
