"""Reverts to a time, with misdated writes and with a long history."""

import asyncio

import pytest

from kvorum import InvalidRequest
from kvorum._kv.ranges.timeline import Timeline
from kvorum._undo.snapshots import past
from kvorum_proto.text.times import to_microseconds
from tests.simulator.scenarios.process_cluster import quiet_cluster, run_client

DAY = 86_400
KEYS = [f"app/{number}" for number in range(12)]


@pytest.mark.parametrize("error", [DAY, -DAY])
@pytest.mark.parametrize("position", [0, 1], ids=["before the target", "after it"])
def test_misdated_write_blocks_only_reverts_that_select_its_key(error, position):
    async def program(process):
        async with process.client() as kv:
            await kv.put_many(dict.fromkeys(KEYS, "old"))
            for step in range(2):
                await asyncio.sleep(10)
                if step == position:
                    node.wall_offset += error
                    await kv.put("other", "")
                    node.wall_offset -= error
                else:
                    point = await kv.restore_point(prefix="app/")
            await kv.delete_range(prefix="app/")
            assert (await kv.revert(prefix="app/", to=point)).restored == len(KEYS)
            with pytest.raises(InvalidRequest, match=r"wrong clock.*choose another time"):
                await kv.revert(prefix="o", to=point)

    with quiet_cluster(partitions=4) as setup:
        (node,) = setup.cluster.members
        node.wall_offset = 10 * DAY
        setup.enter(program).start()


def test_past_inside_a_transaction_does_not_fetch_later_changes():
    fetched = []

    class Recording(Timeline):
        async def changes(self, group, **options):
            async for change in super().changes(group, **options):
                fetched.append(change.time_us)
                yield change

    async def program(kv):
        for value in "123":
            async with kv.transaction() as t:
                for key in KEYS:
                    t.put(key, value)
            await asyncio.sleep(20)
        middle = min(one.time for one in await kv.history(prefix="app/", limit=100))
        timeline = await Recording.of(kv._caller, b"app/", b"app0", None, "test")
        assert [item.value async for item in await past(timeline, middle)] == [b"1"] * len(KEYS)
        assert max(fetched) < to_microseconds(middle) + 10_000_000

    run_client(program)


@pytest.mark.parametrize("is_still_behind", [False, True])
def test_time_of_a_change_that_occurs_twice_is_rejected(is_still_behind):
    async def program(process):
        async with process.client() as kv:
            for number in range(22):
                if number == 20:
                    node.wall_offset -= 4
                await kv.put("k", str(number))
                await asyncio.sleep(0.3)
            changes = (await kv.history("k"))[::-1]
            repeated = changes[8:9]
            if not is_still_behind:
                repeated = changes[8:]
                for _ in range(20):
                    await kv.put("k", "later")
                    await asyncio.sleep(0.3)
            for change in repeated:
                assert change in await kv.history("k", since=change.time)
                for option in ("to", "before"):
                    with pytest.raises(InvalidRequest, match="wrong clock"):
                        await kv.revert("k", **{option: change.time})
            await kv.revert("k", before=changes[5].time)
            assert (await kv.get("k")).value == b"4"

    with quiet_cluster(partitions=1) as setup:
        (node,) = setup.cluster.members
        node.wall_offset = DAY
        setup.enter(program).start()


@pytest.mark.parametrize("is_transaction", [False, True])
@pytest.mark.parametrize("step", [0.5, 3, 20])
def test_restore_point_after_a_clock_step_follows_all_writes_or_fails(step, is_transaction):
    async def program(process):
        async with process.client() as kv:
            await kv.put_many(dict.fromkeys(KEYS, "old"))
            await asyncio.sleep(30)
            if is_transaction:
                async with kv.transaction() as t:
                    for key in KEYS:
                        t.put(key, "new")
            else:
                await kv.put_many(dict.fromkeys(KEYS, "new"))
            node.wall_offset -= step
            if step > 5:
                with pytest.raises(InvalidRequest, match="wrong clock"):
                    await kv.restore_point()
                return
            point = await kv.restore_point()
            await kv.delete_range(prefix="app/")
            await kv.revert(prefix="app/", to=point)
            assert [item.value async for item in kv.scan(prefix="app/")] == [b"new"] * len(KEYS)

    with quiet_cluster(partitions=2) as setup:
        (node,) = setup.cluster.members
        node.wall_offset = DAY
        setup.enter(program).start()


def test_time_between_a_clock_step_and_the_next_write_is_rejected():
    async def program(process):
        async with process.client() as kv:
            for number in range(30):
                await kv.put("k", str(number))
                await asyncio.sleep(1)
            node.wall_offset -= 20
            shown = node.clock() + node.wall_offset
            await asyncio.sleep(2)
            for _ in range(2):
                with pytest.raises(InvalidRequest, match="wrong clock"):
                    await kv.get("k", revision=f"@{shown:.3f}")
                assert await kv.get("k", revision=f"@{shown - 2:.3f}")
                await kv.delete("k")

    with quiet_cluster(partitions=1) as setup:
        (node,) = setup.cluster.members
        node.wall_offset = DAY
        setup.enter(program).start()
