"""Expiry in compare-and-set and increment, durations, and ranges that are easy to get wrong."""

import asyncio
import warnings
from datetime import timedelta

import pytest

from kvorum import (
    TEXT,
    AsyncClient,
    Client,
    DeadlineExceeded,
    DeleteRange,
    InvalidRequest,
    Locked,
    OutOfBounds,
)
from kvorum._kv.key_dict import KeyDict
from tests.kit.local_node import local_node

HOUR = timedelta(hours=1)


async def ttl_of(kv, key):
    lease = (await kv.get(key)).lease
    return (await kv.lease_info(lease)).ttl if lease else None


async def test_compare_and_set_sets_keeps_and_removes_the_ttl(kv):
    await kv.compare_and_set("a", "1", expected=None, ttl=HOUR)
    await kv.compare_and_set("a", "2", expected="1", keep_ttl=True)
    assert await ttl_of(kv, "a") == 3600
    await kv.compare_and_set("a", "3", expected="2", keep_ttl=False)
    await kv.compare_and_set("a", "4", expected="3")
    assert await ttl_of(kv, "a") is None
    async with kv.lease() as lease:
        await kv.compare_and_set("a", "5", expected="4", lease=lease)
        assert (await kv.get("a")).lease == lease.id
    await kv.compare_and_set("a", "6", expected=None, keep_ttl=True)
    with pytest.raises(InvalidRequest, match="only one of"):
        await kv.compare_and_set("a", "7", expected="6", keep_ttl=True, ttl=5)


@pytest.mark.parametrize("by_value", [False, True])
async def test_compare_and_set_keeps_the_ttl_by_default(kv, by_value):
    await kv.put("a", "1", ttl=HOUR)
    await kv.compare_and_set("a", "2", expected="1" if by_value else await kv.get("a"))
    assert ((await kv.get("a")).text, await ttl_of(kv, "a")) == ("2", 3600)
    await kv.compare_and_set("a", "3", expected="2", ttl=60)
    assert await ttl_of(kv, "a") == 60


async def test_transaction_keeps_the_ttl_only_of_a_key_that_it_has_read(kv):
    keys = ("read", "scanned", "unread", "permanent")
    for key in keys:
        await kv.put(key, "1", ttl=HOUR)
    async with kv.typed(TEXT).transaction() as t:
        await t.get_many(["read", "permanent"])
        async for item in t.scan(prefix="scanned"):
            t.put(item.key, "2")
        t.put("read", "2")
        t.put("unread", "2")
        t.put("permanent", "2", keep_ttl=False)
    assert [await ttl_of(kv, key) for key in keys] == [3600, 3600, None, None]


async def test_increment_applies_its_ttl_only_to_a_new_key(kv):
    sums = await asyncio.gather(*(kv.increment("hits", 2, ttl=HOUR) for _ in range(5)))
    assert sorted(sums) == [2, 4, 6, 8, 10]
    assert await kv.increment("hits", -1, minimum=0, ttl=5) == 9
    assert await ttl_of(kv, "hits") == 3600
    with pytest.raises(OutOfBounds):
        await kv.increment("new", -1, minimum=0, ttl=HOUR)
    assert await kv.get("new") is None


def test_every_kind_of_duration_accepts_a_timedelta(cluster):
    short = timedelta(milliseconds=20)
    with Client(cluster.endpoints, timeout=HOUR) as kv:
        assert kv.get("a", max_staleness=HOUR, timeout=HOUR) is None
        kv.counter("n", mode="pessimistic").add(timeout=HOUR)
        assert kv.lease_info(kv.grant_lease(HOUR)).ttl == 3600
        assert kv.run_transaction(lambda t: t.get("a"), timeout=HOUR) is None
        with kv.lock("job", ttl=HOUR) as lock, kv.watch("a") as watch:
            assert (lock.lost.wait(short), watch.next(short)) == (False, None)
            with pytest.raises(Locked, match=r"for 0\.02 s"):
                kv.lock("job", timeout=short).acquire()
        with pytest.raises(DeadlineExceeded), kv.queue("jobs", ttl=HOUR).take(timeout=short):
            pass


async def test_results_of_bulk_calls_accept_str_keys(kv):
    written, items = await kv.put_many({"é": "1"}), await kv.get_many(["é", "absent"])
    assert isinstance(items, KeyDict)
    assert items["é"].mod_revision == items.get("é").mod_revision == written["é"].revision
    assert ("absent" in items, "other" in items, items.get("other", 0)) == (True, False, 0)
    assert items == {"é".encode(): await kv.get("é"), b"absent": None}


async def test_deleting_all_keys_by_accident_warns_before_the_delete(kv):
    await kv.put("a", "1")
    for unbounded_range in ({"prefix": ""}, {"prefix": None}, {"start": ""}):
        with warnings.catch_warnings(action="error"):
            with pytest.raises(UserWarning, match="everything=True"):
                await kv.delete_range(**unbounded_range)
            with pytest.raises(UserWarning, match="everything=True"):
                DeleteRange(**unbounded_range)
    with pytest.raises(InvalidRequest, match="not both"):
        await kv.delete_range(prefix="a", everything=True)
    with pytest.raises(InvalidRequest, match="not both"):
        await kv.txn(then=[DeleteRange(prefix="a", everything=True)])
    with pytest.warns(UserWarning, match="every key") as caught:
        assert (await kv.delete_range(prefix="")).deleted == 1
    assert caught[0].filename == __file__


async def test_delete_range_with_only_a_positional_start_warns_before_the_delete(kv):
    await kv.put_many({"a": "", "tmp/1": "", "user": ""})
    with warnings.catch_warnings(action="error"):
        with pytest.raises(UserWarning, match="prefix="):
            await kv.delete_range("tmp/")
        assert (await kv.delete_range("tmp/", end="tmp0")).deleted == 1
        assert (await kv.delete_range(start="tmp/")).deleted == 1
    with pytest.warns(UserWarning, match="prefix="):
        assert (await kv.delete_range("a")).deleted == 1
    with pytest.raises(TypeError, match="multiple values"):
        await kv.delete_range("a", start="b")


async def test_string_instead_of_a_list_warns(kv):
    with pytest.warns(UserWarning, match="keys is a string"):
        assert list(await kv.get_many("ab")) == [b"a", b"b"]
    with pytest.warns(UserWarning, match="values is a string"):
        assert len(await kv.queue("letters").put_many("ab")) == 2


async def test_string_as_duration_is_rejected(kv):
    for option in ("ttl", "timeout"):
        with pytest.raises(TypeError, match="'5' is not a duration"):
            await kv.put("a", "1", **{option: "5"})


def test_abbreviated_cluster_id_is_rejected():
    with pytest.raises(InvalidRequest, match="give the full id"):
        AsyncClient(cluster_id="4b87…92")


def test_warnings_of_the_blocking_client_point_to_each_call(cluster):
    with (
        Client(cluster.endpoints) as kv,
        warnings.catch_warnings(record=True, action="default") as caught,
    ):
        kv.view("a")
        kv.delete_range(prefix="")
        kv.delete_range(prefix="")
        kv.put("a", "1")
        warnings.simplefilter("error")
        with pytest.raises(UserWarning, match="everything=True"):
            kv.delete_range(prefix="")
        assert kv.count() == 1
    assert [one.filename for one in caught if one.category is UserWarning] == [__file__] * 3


async def test_view_of_one_key_and_of_an_open_range(kv):
    await kv.put_many({"config": "1", "config/a": "2", "z": "3"})
    with pytest.warns(UserWarning, match="key="):
        open_range = kv.view("config")
    async with open_range, kv.view(key="config") as one, kv.view("config", "d") as bounded:
        await kv.put("config", "4")
        await one.wait_for()
        assert (len(open_range), len(bounded), one["config"].text, len(one)) == (3, 2, "4", 1)
    with pytest.raises(InvalidRequest, match="not both"):
        kv.view(key="config", prefix="config/")


async def test_revoking_the_lease_of_one_key_spares_other_partitions(tmp_path):
    async with local_node(tmp_path, partitions=2) as node, AsyncClient(node.config.listen) as kv:
        keys = [f"k{number}" for number in range(40)]
        for key in keys:
            await kv.put(key, "", ttl=HOUR)
        leases = [item.lease for item in (await kv.get_many(keys)).values()]
        assert len(set(leases)) == len(keys)
        assert [await kv.revoke_lease(lease) for lease in leases] == [1] * len(keys)
