"""Requests expire the overdue keys that they name, and writers slow down while expiry lags."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

import kvorum
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import BUSY, CONFLICT, LOCKED, Get, Put, Query, Submission
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.overdue import named_keys
from kvorum_server.kv.commands.ttl_pacing import LAG_MS_MAX, TtlPacing
from kvorum_server.kv.sessions.lease import timestamp_command
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_processes
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import OTHER, finish, prepare, puts

DEADLINE = 1010
GET = Query(get=Get(key=b"a"))
INCREMENT = Submission(increment=wire.Increment(key=b"a", by=1))
READ = wire.TransactionPart(reads=[wire.KeyRead(key=b"a", mod_revision=2)])
SLOW_EXPIRY = replace(QUIET_CONFIG, range_keys_max=2)


def with_key(level=FEATURE_LEVEL):
    group = Harness(group=OTHER)
    group.level, group.wall_us = level, 1
    group.do(Submission(put=Put(key=b"a", value=b"7", ttl_ms=1000)))
    return group


def changes(group):
    query = wire.ChangesQuery(after_revision=2, until_revision=group.machine.status().revision)
    return list(group.read(Query(changes=query)).changes.page.changes)


@pytest.mark.parametrize(
    ("level", "stamp", "value"), [(8, DEADLINE - 1, 8), (8, DEADLINE, 1), (7, DEADLINE, 8)]
)
def test_increment_from_the_deadline_on_starts_again(level, stamp, value):
    assert with_key(level).do(INCREMENT, stamp=stamp).increment.value == value


def test_key_from_level_6_expires_too():
    group = with_key(6)
    group.level = FEATURE_LEVEL
    assert group.do(INCREMENT, stamp=DEADLINE).increment.value == 1


def test_expiry_by_a_write_has_the_history_of_a_regular_expiry():
    regular, early = with_key(), with_key()
    regular.apply(*regular.machine.maintenance(DEADLINE), INCREMENT, stamp=DEADLINE)
    early.restart()
    early.do(INCREMENT, stamp=DEADLINE)
    assert [change.author.expired for change in changes(early)] == [True, False]
    assert early.rows() == regular.rows()


def test_prepare_that_read_an_overdue_key_conflicts():
    group = with_key()
    assert group.do(prepare(READ), stamp=DEADLINE).error.code == CONFLICT
    assert group.get(b"a") is None


def test_locked_overdue_key_stays_until_its_release():
    group = with_key()
    group.do(prepare(READ))
    assert group.do(prepare(READ, "u"), stamp=DEADLINE).error.code == LOCKED
    assert group.get(b"a") == b"7"
    assert group.apply(finish(), INCREMENT)[1].increment.value == 1


def put_expiring(group, keys, is_granted):
    for key in keys:
        put = Put(key=key, ttl_ms=1000)
        if is_granted:
            grant = group.do(Submission(lease_grant=wire.LeaseGrant(ttl_ms=1000)))
            put = Put(key=key, lease=grant.lease_grant.lease)
        group.do(Submission(put=put))


def run_maintenance(group, ticks_per_commit, commits=20, is_disk_full=False):
    for _ in range(commits):
        group.machine.pacing.update(0 if is_disk_full else None)
        # The leader discards the proposals of the ticks in which an expiry is in flight.
        stamps = [group.stamp + 100 * tick for tick in range(1, ticks_per_commit + 1)]
        proposals = [group.machine.maintenance(stamp) for stamp in stamps]
        steps = [step for command in proposals[0] for step in group.machine.in_steps(command)]
        group.apply(timestamp_command(), *steps, stamp=stamps[-1])


@pytest.mark.parametrize("is_disk_full", [False, True])
@pytest.mark.parametrize("ticks_per_commit", [1, 2, 3])
@pytest.mark.parametrize("others_are_granted", [False, True])
@pytest.mark.parametrize("are_granted", [False, True])
@pytest.mark.parametrize("count", [4, 9])
def test_locked_overdue_keys_do_not_stop_the_expiry_of_others(
    count, are_granted, others_are_granted, ticks_per_commit, is_disk_full
):
    group = Harness(Config(range_keys_max=4), group=OTHER)
    locked = [b"locked %d" % number for number in range(count)]
    put_expiring(group, locked, are_granted)
    for key in locked:
        assert group.do(prepare(puts(**{key.decode(): "new"}), key.decode())).HasField("done")
    others = [b"other %d" % number for number in range(6)]
    put_expiring(group, others, others_are_granted)
    everything = wire.Range(key=b"a", range_end=b"z", ignores_locks=True)
    start = group.stamp = group.stamp + 1000
    run_maintenance(group, ticks_per_commit, is_disk_full=is_disk_full)
    assert group.keys(everything) == locked
    assert group.machine.expiry_lag_ms >= group.stamp - start
    group.apply(*(finish(key.decode(), committed=False) for key in locked))
    run_maintenance(group, ticks_per_commit, is_disk_full=is_disk_full)
    assert group.keys(everything) == []


def test_locked_overdue_keys_do_not_slow_down_the_expiry_of_others():
    group = Harness(Config(range_keys_max=4), group=OTHER)
    put_expiring(group, [b"a", b"b", b"c"], is_granted=False)
    group.do(prepare(puts(a="new", b="new", c="new")))
    put_expiring(group, [b"other %d" % number for number in range(20)], is_granted=False)
    group.stamp += 1000
    run_maintenance(group, 1, commits=2)  # these find out that the keys stay locked
    (expiry,) = group.machine.maintenance(group.stamp)
    assert len(expiry.lease_expire.leases) == 3 + 4


@pytest.mark.parametrize(("is_disk_full", "deleted"), [(False, 3 + 4), (True, 4)])
def test_full_disk_limits_expiry_to_one_step_when_locks_end(is_disk_full, deleted):
    group = Harness(Config(range_keys_max=4), group=OTHER)
    put_expiring(group, [b"a", b"b", b"c"], is_granted=False)
    group.do(prepare(puts(a="new", b="new", c="new")))
    put_expiring(group, [b"other %d" % number for number in range(20)], is_granted=False)
    group.stamp += 1000
    run_maintenance(group, 1, commits=2)
    group.apply(finish(committed=False))
    everything = wire.Range(key=b"a", range_end=b"z", count_only=True)
    before = group.read(Query(range=everything)).range.count
    run_maintenance(group, 1, commits=1, is_disk_full=is_disk_full)
    assert before - group.read(Query(range=everything)).range.count == deleted


@pytest.mark.parametrize(
    "query",
    [
        GET,
        Query(get=Get(key=b"a"), consistency=Query.OPTIMISTIC),
        Query(range=wire.Range(key=b"a", range_end=b"a\x00")),
        Query(txn=wire.Txn(compares=[wire.Compare(key=b"a", version=1)])),
    ],
)
def test_query_of_an_overdue_key_waits_for_its_expiry(query):
    group = with_key()
    group.stamp = DEADLINE
    assert group.read(query).error.code == BUSY
    group.do(group.machine.awaited_expiry())
    assert not group.read(query).HasField("error")
    assert group.machine.awaited_expiry() is None


def test_stale_past_range_and_earlier_reads_do_not_wait():
    group = with_key()
    group.stamp = DEADLINE
    assert group.get(b"a", revision=2) == b"7"
    assert group.keys(wire.Range(key=b"a", range_end=b"b")) == [b"a"]
    for options in {"consistency": Query.STALE}, {"asked_at": DEADLINE - 1}:
        assert group.read(Query(get=Get(key=b"a"), **options)).get.item.value == b"7"


def test_get_on_a_full_disk_does_not_wait_for_expiry():
    group = with_key()
    group.stamp = DEADLINE
    group.machine.pacing.update(0)
    assert group.read(GET).get.item.value == b"7"
    group.machine.pacing.update(None)
    assert group.read(GET).error.code == BUSY


def test_named_keys_include_both_branches_of_nested_txns():
    inner = wire.Txn(failure=[wire.Operation(delete=wire.Delete(key=b"b"))])
    txn = wire.Txn(success=[wire.Operation(put=Put(key=b"a"))], failure=[wire.Operation(txn=inner)])
    assert named_keys(Submission(txn=txn), "txn") == {b"a", b"b"}


def lagging(keys):
    group = Harness(Config(range_keys_max=100))
    group.apply(*(Submission(put=Put(key=b"%d" % one, ttl_ms=1000)) for one in range(keys)))
    group.machine.maintenance(DEADLINE + LAG_MS_MAX)
    return group


def admitted_keys(pacing: TtlPacing, connection, size):
    puts = [wire.Operation(put=Put(key=b"new %d" % one, ttl_ms=1000)) for one in range(size)]
    for count in range(1000):
        if error := pacing.admit(Submission(txn=wire.Txn(success=puts)), connection):
            assert error.code == BUSY
            return count * size
    raise AssertionError("the writer was not slowed down")


def test_writers_share_half_the_rate_of_expiry():
    group = lagging(1000)
    pacing, written = group.machine.ttl_pacing, []
    while pacing.is_active:
        written.append([admitted_keys(pacing, connection, 5) for connection in (1, 2)])
        stamp = DEADLINE + LAG_MS_MAX
        group.apply(*group.machine.maintenance(stamp), stamp=stamp)
    assert written[2:] == [[25, 25]] * 9
    assert group.machine.expiry_lag_ms == 0


def test_bulk_writer_does_not_block_other_writes():
    pacing = lagging(100).machine.ttl_pacing
    assert admitted_keys(pacing, 1, 10) == 50
    assert admitted_keys(pacing, 1, 1) == 25
    grant = Submission(lease_grant=wire.LeaseGrant(ttl_ms=1000))
    for command in grant, Submission(put=Put(key=b"k")), Submission(put=Put(key=b"5", ttl_ms=9)):
        assert pacing.admit(command, 1) is None
    assert pacing.admit(Submission(put=Put(key=b"k", ttl_ms=1000)), 2) is None


def test_txn_is_charged_for_its_larger_branch():
    pacing, puts = lagging(100).machine.ttl_pacing, [wire.Operation(put=Put(key=b"k", ttl_ms=9))]
    txn = Submission(txn=wire.Txn(success=puts * 5, failure=puts * 10))
    assert [pacing.admit(txn, 1) is None for _ in range(6)] == [True] * 5 + [False]


def test_prepare_is_not_rejected_but_causes_more_expiry():
    machine = lagging(1000).machine
    pacing = machine.ttl_pacing
    part = wire.TransactionPart(writes=[wire.Operation(put=Put(key=b"k", ttl_ms=9))] * 50)
    assert [pacing.admit(prepare(part), 1) for _ in range(2)] == [None, None]
    assert admitted_keys(pacing, 1, 2) > 0
    (expiry,) = machine.maintenance(DEADLINE + LAG_MS_MAX)
    assert len(expiry.lease_expire.leases) == 300


def test_few_overdue_keys_do_not_slow_down_writers():
    group = lagging(99)
    assert (group.machine.expiry_lag_ms, group.machine.ttl_pacing.is_active) == (LAG_MS_MAX, False)


def test_keys_and_leases_expire_on_time_behind_a_backlog():
    async def program(process):
        async with process.client() as kv:
            await asyncio.gather(*(kv.put(f"bulk/{one}", "", ttl=1) for one in range(400)))
            await kv.put("token", "", ttl=1)
            await kv.put("holder", "", lease=await kv.grant_lease(1))
            await kv.increment("window", ttl=1)
            await asyncio.sleep(1)
            assert await kv.get("token") is None
            assert await kv.increment("window", ttl=1) == 1
            await asyncio.sleep(0.2)
            assert await kv.count(prefix="holder") == 0
            await asyncio.sleep(1)
            writes = [kv.put(f"new/{one}", "", ttl=60, timeout=0.5) for one in range(100)]
            results = await asyncio.gather(*writes, return_exceptions=True)
            assert any(isinstance(result, kvorum.Busy) for result in results)
            assert await kv.count(prefix="bulk/") > 100

    run_processes(program, config=SLOW_EXPIRY)


def test_read_only_transaction_that_read_an_overdue_key_is_retried():
    async def read(transaction):
        await transaction.get("user")
        return await transaction.get("token")

    async def program(process):
        async with process.client() as kv:
            await asyncio.gather(*(kv.put(f"bulk/{one}", "", ttl=1) for one in range(200)))
            await kv.put("token", "", ttl=1)
            await asyncio.sleep(1.5)
            assert await kv.run_transaction(read) is None
            assert await kv.count(prefix="bulk/") > 100

    run_processes(program, config=SLOW_EXPIRY)


@asynccontextmanager
async def paced_writers(kv, count, size=1, tag=""):
    """Make expiry lag, and run `count` tasks that write `size` new keys with a TTL at a time."""
    numbers = itertools.count()

    async def write():
        while True:
            puts = [kvorum.Put(f"{tag}new/{next(numbers)}", "", ttl=600) for _ in range(size)]
            await kv.txn(then=puts, timeout=600)

    await asyncio.gather(*(kv.put(f"{tag}bulk/{one}", "", ttl=1) for one in range(400)))
    await asyncio.sleep(2.5)
    tasks = [asyncio.create_task(write()) for _ in range(count)]
    try:
        await asyncio.sleep(1)
        yield
        assert await kv.count(prefix=f"{tag}bulk/") > 100
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize(("paced_size", "size"), [(1, 2), (2, 1)])
def test_paced_writes_do_not_starve_writes_of_another_size(paced_size, size):
    async def program(process):
        async with process.client() as kv, paced_writers(kv, 20, paced_size):
            puts = [kvorum.Put(f"other/{one}", "", ttl=600) for one in range(size)]
            await kv.txn(then=puts, otherwise=puts, timeout=0.04)  # too short for a retry

    run_processes(program, config=SLOW_EXPIRY)


def test_paced_client_does_not_keep_other_partitions_locked():
    async def program(process):
        async with process.client() as kv:
            table = await kv._caller.table("test", 5)
            tags = {table.group_of(b"{%d}" % one): f"{{{one}}}" for one in range(20)}
            async with paced_writers(kv, 20, 2, tags[2]), kv.transaction(timeout=0.3) as t:
                for key in "abc":  # the partition with the most writes decides
                    t.put(tags[1] + key, "")
                for key in "ab":
                    t.put(tags[2] + key, "", ttl=600)

    run_processes(program, config=SLOW_EXPIRY, partitions=2)


def test_expiry_keeps_up_with_transactions_across_partitions():
    async def program(process):
        async with process.client() as kv:
            table = await kv._caller.table("test", 5)
            tags = {table.group_of(b"{%d}" % one): f"{{{one}}}" for one in range(20)}
            for number in range(60):
                async with kv.transaction() as t:
                    for tag, key in itertools.product(tags.values(), range(3)):
                        t.put(f"{tag}{number}/{key}", "", ttl=1)
                await asyncio.sleep(0.1)
            for tag in tags.values():
                assert await kv.count(prefix=f"{tag}30/") == 0

    run_processes(program, config=SLOW_EXPIRY, partitions=2)


def test_paced_writes_do_not_fill_the_session_window():
    async def program(process):
        async with process.client() as kv, paced_writers(kv, 40):
            for _ in range(3):
                await kv.put("plain", "", timeout=0.3)
            async with kv.lock("lock", ttl=30, timeout=0.3):
                pass

    run_processes(program, config=replace(SLOW_EXPIRY, session_window=16))
