"""Reverts of keys with a TTL, on a simulated node."""

import asyncio
import pickle
from functools import partial

import pytest

from kvorum import InvalidRequest, RevertConflict
from kvorum._undo.removed_ttls import TtlClock
from tests.simulator.scenarios.process_cluster import run_client


async def remaining(kv, key):
    return (await kv.lease_info((await kv.get(key)).lease)).remaining


async def keys(kv):
    return [item.key async for item in kv.scan(prefix="s/")]


def test_remaining_time_below_the_shortest_ttl_counts_as_expired():
    clock = TtlClock(log_time=5000, ttl_ms_min=1000)
    assert [clock.ttl_until(deadline) for deadline in (4000, 5999, 6000)] == [None, None, 1.0]


@pytest.mark.parametrize("partitions", [1, 4])
def test_deleted_and_overwritten_keys_get_their_remaining_time(partitions):
    async def program(kv):
        for name in ("deleted", "overwritten", "refreshed", "renewed"):
            await kv.put(f"s/{name}", "old", ttl=100)
        await kv.put("s/expired", "old", ttl=15)
        await kv.put("s/revoked", "old", ttl=100)
        await kv.put("s/granted", "old", lease=await kv.grant_lease(ttl=100))
        await asyncio.sleep(10)
        await kv.keep_alive((await kv.get("s/renewed")).lease)
        point = await kv.restore_point(prefix="s/")
        await kv.put("s/refreshed", "new", ttl=1000)
        await kv.revoke_lease((await kv.get("s/revoked")).lease)
        await kv.delete_range(prefix="s/")
        await kv.put("s/overwritten", "new")
        await asyncio.sleep(10)
        without = await kv.revert(prefix="s/", to=point, with_ttl=False, dry_run=True)
        assert (without.writes, without.skipped) == (0, 7)
        plan = await kv.revert(prefix="s/", to=point, dry_run=True)
        assert (plan.restored, plan.changed, plan.expiring, plan.skipped) == (3, 1, 4, 3)
        await asyncio.sleep(10)
        await kv.apply_revert(pickle.loads(pickle.dumps(plan)))
        expected = {b"s/deleted": 70, b"s/overwritten": 70, b"s/refreshed": 70, b"s/renewed": 80}
        assert {key: await remaining(kv, key) for key in await keys(kv)} == pytest.approx(
            expected, abs=1
        )
        assert {item.value async for item in kv.scan(prefix="s/")} == {b"old"}
        await kv.apply_revert(plan)  # a retry finds its own writes
        assert plan.conflicts == ()

    run_client(program, partitions=partitions)


def test_revert_explains_each_skipped_key_that_has_not_expired():
    async def program(kv):
        await kv.put("s/granted", "", lease=await kv.grant_lease(ttl=100))
        await kv.increment("s/counter", ttl=100)
        await kv.put("s/expired", "", ttl=2)
        await kv.put("s/deleted", "", ttl=2)
        point = await kv.restore_point(prefix="s/")
        await kv.delete("s/deleted")
        await kv.delete("s/granted")
        await kv.increment("s/counter")
        await kv.put("s/new", "", ttl=100)
        await asyncio.sleep(5)
        plan = await kv.revert(prefix="s/", to=point, dry_run=True)
        assert (plan.writes, plan.skipped) == (1, 4)
        assert plan.warnings == (
            "skipping 1 key that had a granted or revoked lease, or a TTL that the history has "
            "not recorded, such as 's/granted'",
            "skipping 1 key that did not exist before and will expire, such as 's/new'",
        )

    run_client(program)


def test_permanent_value_of_a_key_that_would_have_expired_is_deleted():
    async def program(kv):
        for name in ("overwritten", "recreated", "refreshed"):
            await kv.put(f"s/{name}", "old", ttl=5)
        point = await kv.restore_point(prefix="s/")
        await kv.put("s/overwritten", "new")
        await kv.put("s/refreshed", "new", ttl=100)
        await asyncio.sleep(10)
        await kv.put("s/recreated", "new")
        revert = partial(kv.revert, prefix="s/", to=point, dry_run=True)
        assert not (await revert(only="change")).writes
        plan = await revert()
        assert (plan.writes, plan.deleted) == (2, 2)
        assert plan.warnings == (
            "skipping 1 key that would have expired but got a new TTL or lease, such as "
            "'s/refreshed'",
        )
        await kv.apply_revert(plan)
        assert await keys(kv) == [b"s/refreshed"]

    run_client(program)


def test_same_value_is_reverted_only_if_its_ttl_was_shortened():
    async def program(kv):
        for name in ("shortened", "refreshed"):
            await kv.put(f"s/{name}", "same", ttl=100)
        point = await kv.restore_point(prefix="s/")
        await asyncio.sleep(10)
        await kv.put("s/shortened", "same", ttl=20)
        await kv.put("s/refreshed", "same", ttl=100)
        for writes in (1, 0):
            assert (await kv.revert(prefix="s/", to=point)).writes == writes
        assert await remaining(kv, "s/shortened") == pytest.approx(90, abs=1)
        assert await remaining(kv, "s/refreshed") == pytest.approx(100, abs=1)

    run_client(program)


@pytest.mark.parametrize("earlier_ttl", [None, 20, 100], ids=["deleted", "shortened", "refreshed"])
def test_ttl_that_was_shortened_after_another_change_is_reverted(earlier_ttl):
    async def program(kv):
        await kv.put("s/key", "same", ttl=100)
        point = await kv.restore_point(prefix="s/")
        await asyncio.sleep(10)
        if earlier_ttl:
            await kv.put("s/key", "same", ttl=earlier_ttl)
        else:
            await kv.delete("s/key")
        await kv.put("s/key", "same", ttl=20)
        for writes in (1, 0):
            assert (await kv.revert(prefix="s/", to=point)).writes == writes
        assert await remaining(kv, "s/key") == pytest.approx(90, abs=1)

    run_client(program)


def test_key_that_expires_after_the_preview_is_not_revived():
    async def program(kv):
        await kv.put("s/long", "", ttl=100)
        await kv.put("s/short", "", ttl=5)
        await kv.put("s/overwritten", "", ttl=5)
        point = await kv.restore_point(prefix="s/")
        await kv.delete_range(prefix="s/")
        await kv.put("s/overwritten", "permanent")
        plan = await kv.revert(prefix="s/", to=point, dry_run=True)
        alone = await kv.revert("s/short", to=point, dry_run=True)
        assert (plan.writes, alone.writes) == (3, 1)
        await asyncio.sleep(4.5)
        await kv.apply_revert(alone)
        await kv.apply_revert(plan)
        assert await keys(kv) == [b"s/long"]
        await kv.apply_revert(plan)
        assert await keys(kv) == [b"s/long"]

    run_client(program)


def test_permanent_write_of_the_same_value_after_the_preview_is_a_conflict():
    async def program(kv):
        written = await kv.put("s/key", "same", ttl=100)
        await kv.delete("s/key")
        plan = await kv.revert("s/key", to=written.revision, dry_run=True)
        await kv.put("s/key", "same")
        with pytest.raises(RevertConflict):
            await kv.apply_revert(plan)

    run_client(program)


@pytest.mark.parametrize("selection", [{"prefix": "s/"}, {"key": "s/own"}, {"key": "s/granted"}])
def test_edit_that_kept_the_lease_is_reverted_and_keeps_it(selection):
    async def program(kv):
        await kv.put("s/own", "old", ttl=100)
        await kv.put("s/granted", "old", lease=await kv.grant_lease(ttl=100))
        before = [(item.value, item.lease) async for item in kv.scan(prefix="s/")]
        point = await kv.restore_point(prefix="s/")
        for key in [selection["key"]] if "key" in selection else await keys(kv):
            await kv.compare_and_set(key, "new", expected="old", keep_ttl=True)
        await asyncio.sleep(10)
        plan = await kv.revert(**selection, to=point)
        assert [(item.value, item.lease) async for item in kv.scan(prefix="s/")] == before
        assert await remaining(kv, "s/own") == pytest.approx(90, abs=1)
        await kv.apply_revert(plan)  # a retry finds its own writes

    run_client(program, partitions=1)


def test_edited_key_that_expires_after_the_preview_is_neither_revived_nor_a_conflict():
    async def program(kv):
        await kv.increment("s/short", ttl=5)
        await kv.put("s/plain", "old")
        point = await kv.restore_point(prefix="s/")
        await kv.increment("s/short")
        await kv.put("s/plain", "new")
        plan = await kv.revert(prefix="s/", to=point, dry_run=True)
        assert plan.changed == 2
        await asyncio.sleep(10)
        await kv.apply_revert(plan)
        assert [item.value async for item in kv.scan(prefix="s/")] == [b"old"]

    run_client(program)


def test_restore_conflicts_only_with_recreated_keys_that_would_still_exist():
    async def program(kv):
        await kv.put_many(dict.fromkeys(["s/plain", "s/same", "s/edited", "s/gone"], "old"))
        await kv.put("s/long", "old", ttl=100)
        await kv.put("s/short", "old", ttl=5)
        await kv.put("s/leased", "old", lease=await kv.grant_lease(100))
        point = await kv.restore_point(prefix="s/")
        for name in ("plain", "same", "gone", "long", "short", "leased"):
            await kv.delete(f"s/{name}")
        await kv.put_many(dict.fromkeys(["s/plain", "s/edited", "s/long", "s/short"], "new"))
        await kv.put_many({"s/same": "old", "s/leased": "new"})
        await asyncio.sleep(10)
        revert = partial(kv.revert, prefix="s/", to=point, only="restore")
        with pytest.raises(RevertConflict, match="--skip-conflicts") as raised:
            await revert()
        assert raised.value.keys == (b"s/leased", b"s/long", b"s/plain")
        assert await kv.get("s/gone") is None
        done = await revert(skip_conflicts=True)
        assert (done.restored, done.conflicts) == (1, raised.value.keys)
        assert (await kv.get("s/plain")).value == b"new"

    run_client(program)


def test_released_lock_is_not_revived():
    async def program(kv):
        async with kv.lock("job"):
            point = await kv.restore_point(prefix="")
        assert (await kv.revert(everything=True, to=point)).writes == 0
        assert not await kv.lock("job").locked()

    run_client(program)


def test_explicit_with_ttl_is_rejected_for_a_backup():
    async def program(kv):
        with pytest.raises(InvalidRequest, match="use --without-ttl"):
            await kv.revert(prefix="s/", from_backup="unread.kvb", with_ttl=True)

    run_client(program)
