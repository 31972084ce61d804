"""Each key of `put_many` and `get_many` has its own outcome, although keys travel in packs."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from kvorum import InvalidRequest, LimitExceeded, Locked, LockLost, UnknownOutcome
from kvorum._core.results import DECIDED, PREPARED
from kvorum._io.transaction_ids import new_identity
from kvorum_proto import command_pb2 as wire
from kvorum_server.config.options import Config
from tests.simulator.scenarios.partition_keys import key_for
from tests.simulator.scenarios.process_cluster import (
    QUIET_CONFIG,
    quiet_cluster,
    run_client,
    run_processes,
)
from tests.simulator.world.scheduler import MILLISECOND

VALUES = {b"k/%03d\xff\xc3\xa9" % number: b"%d" % number for number in reversed(range(300))}


async def stored(kv):
    return {item.key: item.value async for item in kv.scan(max_staleness=0)}


@pytest.mark.parametrize("namespace", [None, "team"])
@pytest.mark.parametrize("partitions", [1, 4])
def test_results_match_the_stored_items_in_the_order_of_the_keys(partitions, namespace):
    async def program(kv):
        results = await kv.put_many(VALUES)
        items = {item.key: item async for item in kv.scan()}
        assert {key: item.value for key, item in items.items()} == VALUES
        assert [(key, result.revision) for key, result in results.items()] == [
            (key, items[key].mod_revision) for key in VALUES
        ]
        keys = [key + suffix for key in VALUES for suffix in (b"", b" absent")]
        for staleness in (None, 0, 5):
            found = await kv.get_many(keys + keys, max_staleness=staleness)
            assert list(found.items()) == [(key, items.get(key)) for key in keys]

    run_client(program, partitions=partitions, namespace=namespace)


@pytest.mark.parametrize(
    ("count", "value_bytes", "keys_by_revision"),
    [(15, 1, [1] * 15), (16, 1, [16]), (258, 1, [128, 128, 1, 1]), (50, 8000, [32, 18])],
)
def test_pack_is_limited_in_keys_and_bytes(count, value_bytes, keys_by_revision):
    async def program(kv):
        results = await kv.put_many({str(number): bytes(value_bytes) for number in range(count)})
        revisions = Counter(result.revision for result in results.values())
        assert list(revisions.values()) == keys_by_revision

    run_client(program, partitions=1)


def test_key_given_as_str_and_as_bytes_gets_the_last_value_once():
    async def program(kv):
        await kv.put_many({"é": "first", **VALUES, "é".encode(): "last"})
        item = await kv.get("é")
        assert (item.value, item.version) == (b"last", 1)

    run_client(program, partitions=1)


@pytest.mark.parametrize(("key", "error"), [(b"", InvalidRequest), (b"k/" * 5000, LimitExceeded)])
def test_invalid_key_does_not_prevent_the_other_writes(key, error):
    async def program(kv):
        with pytest.raises(error):
            await kv.put_many({key: b"", **VALUES})
        items = [item async for item in kv.scan()]
        assert {item.key: item.value for item in items} == VALUES
        assert {item.version for item in items} == {1}

    run_client(program, partitions=1)


def test_get_many_treats_invalid_keys_as_get_does():
    async def program(kv):
        await kv.put_many(VALUES)
        assert (await kv.get_many([b"k" * 9000, *VALUES]))[b"k" * 9000] is None
        with pytest.raises(InvalidRequest, match="the key is empty"):
            await kv.get_many([b"", *VALUES])

    run_client(program, partitions=1)


@pytest.mark.parametrize(
    "limit",
    [{"transaction_operations_max": 16}, {"scan_page_keys_max": 5}, {"scan_page_bytes_max": 200}],
)
def test_lower_limits_of_the_nodes_reject_no_key(limit):
    async def program(process):
        async with process.client() as kv:
            await kv.put_many(VALUES)
            found = await kv.get_many(VALUES)
            assert {key: item.value for key, item in found.items()} == VALUES
            assert {item.version for item in found.values()} == {1}

    run_processes(program, config=replace(QUIET_CONFIG, **limit))


async def lock_key(kv, key):
    """Prepare a transaction that writes `key`, and return a function that aborts it."""
    caller = kv._caller
    group = (await kv.partition_of(key)).group
    primary = group % 4 + 1
    identity = await new_identity(caller, primary, asyncio.get_running_loop().time() + 20)
    prepare = wire.Prepare(transaction=identity, part={"writes": [{"put": {"key": key}}]})
    batch = wire.CommandBatch(submissions=[{"prepare": prepare}])
    await caller.command_on(key, batch, PREPARED, None)

    async def abort():
        decide = wire.Decide(transaction=identity, participants=[group])
        batch = wire.CommandBatch(submissions=[{"decide": decide}])
        await caller.command(caller.dispatcher.route(primary), batch, DECIDED, None)

    return abort


@pytest.mark.parametrize("fence", [None, "near", "far"])
@pytest.mark.parametrize("timeout", [0.2, 2])
def test_locked_key_fails_alone_at_the_deadline(timeout, fence):
    async def program(kv):
        tag = await key_for(kv, fence != "far")
        locked, *free = [f"{{{tag}}}{number}".encode() for number in range(100)]
        abort = await lock_key(kv, locked)
        clock = asyncio.get_running_loop().time
        async with AsyncExitStack() as stack:
            if fence:
                await stack.enter_async_context(kv.lock("{l}"))
            started_at = clock()
            # The last attempt with a far fence may end because that fence's own lock has expired.
            with pytest.raises((Locked, UnknownOutcome) if fence == "far" else Locked):
                await kv.put_many(dict.fromkeys([locked, *free], "v"), timeout=timeout)
            assert timeout * 0.8 <= clock() - started_at <= timeout + 0.2
        with pytest.raises(Locked):
            await kv.get_many([locked, *free], timeout=1)
        found = await kv.get_many([locked, *free], max_staleness=0)
        assert [item and item.version for item in found.values()] == [None] + [1] * len(free)
        await abort()

    run_client(program)


def test_pack_that_meets_a_short_lock_does_not_delay_later_transactions():
    async def program(kv):
        keys = [b"{t}%d" % number for number in range(20)]
        abort = await lock_key(kv, keys[0])
        writing = asyncio.create_task(kv.put_many(dict.fromkeys(keys, "v")))
        await asyncio.sleep(0.02)
        await abort()
        assert len({result.revision for result in (await writing).values()}) == 1
        async with asyncio.timeout(0.1):
            abort = await lock_key(kv, keys[1])
        await abort()

    run_client(program)


def test_dead_partition_does_not_prevent_the_writes_of_a_rejected_pack():
    async def program(process):
        async with process.client(timeout=3) as kv:
            await kv.put_many(VALUES)
            (survivor,) = setup.cluster.holders((await kv.partition_of("{a}")).group)
            groups = {key: (await kv.partition_of(key)).group for key in VALUES}
            holders = {key: setup.cluster.holders(group)[0] for key, group in groups.items()}
            victim = next(node for node in holders.values() if node is not survivor)
            victim.crash(power_loss=False)
            setup.cluster.links_changed()
            await asyncio.sleep(1)  # the client notices, and so sends nothing to the victim
            with pytest.raises(UnknownOutcome, match="only some"):
                await kv.put_many({**VALUES, b"k/{a}" * 2000: b""})
            victim.start()
            setup.cluster.links_changed()
            versions = {item.key: item.version async for item in kv.scan(timeout=30)}
            assert versions == {key: 1 if node is victim else 2 for key, node in holders.items()}

    with quiet_cluster(nodes=3, partitions=4, replicas=1) as setup:
        setup.enter(program).start()


@pytest.mark.parametrize("is_near", [True, False])
def test_lost_lock_rejects_packs(is_near):
    async def program(kv):
        tag = await key_for(kv, is_near)
        keys = [f"{{{tag}}}{number}" for number in range(200)]
        with pytest.raises(LockLost):  # noqa: PT012
            async with kv.lock("{l}") as lock:
                results = await kv.put_many(dict.fromkeys(keys, "held"))
                assert len({result.revision for result in results.values()}) == 2
                await kv.revoke_lease(lock._taken().kept_lease.lease)
                await kv.put_many(dict.fromkeys(keys, "lost"))
        assert await stored(kv) == {key.encode(): b"held" for key in keys}

    run_client(program)


@pytest.mark.parametrize("crash_after_ms", range(2, 30, 4))
def test_failover_during_put_many_writes_each_key_once(crash_after_ms):
    values = {key.removeprefix(b"k/"): value for key, value in VALUES.items()}  # no folder

    async def program(process):
        async with process.client(timeout=20) as kv:
            await kv.put_many(values)
            (group,) = setup.cluster.key_groups
            leader = next(n for n in setup.cluster.nodes if n.manager.replicas[group].is_leader)
            # The empty key causes the rejection of the first pack.
            writing = asyncio.create_task(kv.put_many({b"": b"", **values}))
            await asyncio.sleep(crash_after_ms / 1000)
            assert not writing.done()
            leader.crash(power_loss=False)
            setup.cluster.links_changed()
            with pytest.raises(InvalidRequest, match="empty"):
                await writing
            assert [item.version async for item in kv.scan()] == [2] * len(values)
            leader.start()
            setup.cluster.links_changed()

    with quiet_cluster(nodes=3, config=Config(), delay_min=5 * MILLISECOND) as setup:
        setup.enter(program).start()


def test_history_lists_a_load_of_several_folders_by_folder():
    folders = [b"app/", b"billing/", b"cache/"]

    async def program(kv):
        keys = [folder + b"%d" % number for number in range(150) for folder in folders]
        await kv.put_many(dict.fromkeys(keys, "value"))
        listed = [(bulk.prefix, bulk.key_count) async for bulk in kv.folded_history(prefix="")]
        assert sorted(listed) == [(folder, 150) for folder in folders]

    run_client(program, partitions=1)
