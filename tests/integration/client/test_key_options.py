"""Expiry in compare-and-set and increment, durations, and ranges that are easy to get wrong."""

import asyncio
import operator
import pickle
from datetime import timedelta

import pytest

from kvorum import (
    TEXT,
    AsyncClient,
    Client,
    Conflict,
    DeadlineExceeded,
    DeleteRange,
    InvalidRequest,
    Locked,
    OutOfBounds,
    Put,
    Scan,
    Txn,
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


async def test_typed_compare_and_set_sets_keeps_and_removes_the_ttl(kv):
    texts = kv.typed(TEXT)
    await texts.compare_and_set("a", "1", expected=None, ttl=HOUR)
    await texts.compare_and_set("a", "2", expected=await texts.get("a"), keep_ttl=True)
    assert await ttl_of(kv, "a") == 3600
    await texts.compare_and_set("a", "3", expected=await texts.get("a"), keep_ttl=False)
    assert await ttl_of(kv, "a") is None


@pytest.mark.parametrize("by_value", [False, True])
async def test_compare_and_set_of_an_expiring_key_requires_a_choice(kv, by_value):
    await kv.put("seat", "held", ttl=HOUR)
    held = await kv.get("seat")
    expected = "held" if by_value else held
    with pytest.raises(InvalidRequest, match="keep_ttl=False"):
        await kv.compare_and_set("seat", "sold", expected=expected)
    with pytest.raises(InvalidRequest, match="keep_ttl=False"):
        await kv.typed(TEXT).compare_and_set("seat", "sold", expected=held)
    assert await kv.get("seat") == held
    await kv.compare_and_set("seat", "held by Ada", expected=expected, ttl=60)
    assert await ttl_of(kv, "seat") == 60
    for outdated in (expected, None):  # a second buyer
        with pytest.raises(Conflict):
            await kv.compare_and_set("seat", "sold", expected=outdated)


async def test_transaction_requires_a_choice_only_for_an_expiring_key_that_it_has_read(kv):
    keys = ("read", "scanned", "unread", "sold", "deleted")
    for key in keys:
        await kv.put(key, "1", ttl=HOUR)
    async with kv.typed(TEXT).transaction() as t:
        await t.get_many(["read", "sold", "deleted", "new"])
        assert [item.value async for item in t.scan(prefix="scanned")] == ["1"]
        t.put("own", "1", ttl=60)
        t.increment("hits", ttl=60)
        await t.get_many(["own", "hits"])
        for key in ("read", "scanned", "own", "hits"):
            with pytest.raises(InvalidRequest, match="keep_ttl=False"):
                t.put(key, "2")
            t.put(key, "2", keep_ttl=True)
        t.put("sold", "2", keep_ttl=False)
        t.delete("deleted")
        for key in ("unread", "sold", "deleted", "new"):
            t.put(key, "3")
            t.put(key, (await t.get(key)).value + "4")
    ttls = [await ttl_of(kv, key) for key in (*keys, "own", "hits", "new")]
    assert ttls == [3600, 3600, None, None, None, 60, 60, None]


async def test_update_keeps_the_ttl_unless_keep_ttl_is_false(kv):
    await kv.put("seat", "held", ttl=HOUR)
    await kv.update("seat", lambda _: "still held")
    assert await ttl_of(kv, "seat") == 3600
    sold = await kv.typed(TEXT).update("seat", lambda _: "sold", keep_ttl=False)
    assert (sold.raw, sold.lease) == (await kv.get("seat"), 0)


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


@pytest.mark.parametrize("bounds", [{}, {"prefix": ""}, {"prefix": None}, {"start": ""}])
async def test_deleting_all_keys_requires_everything(kv, bounds):
    await kv.put("a", "1")
    with pytest.raises(InvalidRequest, match="everything=True"):
        await kv.delete_range(**bounds)
    with pytest.raises(InvalidRequest, match="everything=True"):
        await kv.txn(then=[Txn(then=[DeleteRange(**bounds)])])
    assert (await kv.delete_range(**bounds, everything=True)).deleted == 1


async def test_everything_with_a_narrower_range_is_rejected(kv):
    with pytest.raises(InvalidRequest, match="not both"):
        await kv.delete_range(prefix="a", everything=True)
    with pytest.raises(InvalidRequest, match="not both"):
        await kv.txn(then=[DeleteRange(prefix="a", everything=True)])


def test_positional_start_requires_an_end(cluster):
    def size_of_view(*bounds, **options):
        with kv.view(*bounds, **options) as view:
            return len(view)

    def delete(*bounds, **options):
        return kv.delete_range(*bounds, **options).deleted

    def size_of(scan):
        return lambda *bounds, **options: len(list(scan(*bounds, **options)))

    def in_transaction(client):
        return lambda *bounds, **options: client.run_transaction(
            lambda t: size_of(t.scan)(*bounds, **options)
        )

    with Client(cluster.endpoints, namespace="ranges") as kv:
        typed = kv.typed(TEXT)
        scans = size_of(kv.scan), size_of(typed.scan), in_transaction(kv), in_transaction(typed)
        for size in (kv.count, size_of_view, *scans, delete):
            kv.put_many({"a": "", "tmp/1": "", "user": ""})
            with pytest.raises(InvalidRequest, match=r"\('tmp/'\) .* prefix= .* start="):
                size("tmp/")
            with pytest.raises(TypeError, match="multiple values"):
                size("a", start="b")
            assert size("tmp/", "tmp0") == 1
            kv.put("tmp/1", "")
            assert size(start="tmp/") == 2


@pytest.mark.parametrize("text", ["ab", b"ab"])
async def test_string_instead_of_a_list_is_rejected(kv, text):
    with pytest.raises(TypeError, match="keys is a single string"):
        await kv.get_many(text)
    with pytest.raises(TypeError, match="keys is a single string"):
        await kv.run_transaction(lambda t: t.get_many(text))
    with pytest.raises(TypeError, match="values is a single string"):
        await kv.queue("letters").put_many(text)
    assert await kv.queue("letters").size() == 0


async def test_results_of_txns_and_deletes_are_true_only_if_they_took_effect(kv):
    results = []
    for _ in range(2):
        results.append(await kv.txn(when=[kv.version("a") == 0], then=[Put("a", "1")]))
    await kv.put("b", "1")
    for _ in range(2):
        results += [await kv.delete("a"), await kv.delete_range(prefix="b")]
    assert list(map(bool, results)) == [True, False, True, True, False, False]


async def test_ordering_by_a_plain_number_is_rejected(kv):
    await kv.put("stock", "004")
    for number in ("29", "0", "-3", "1.5"):
        for relation in (operator.lt, operator.gt, lambda field, text: text < field):
            with pytest.raises(InvalidRequest, match="minimum"):
                relation(kv.value("stock"), number)
    stock = kv.value("stock")
    assert await kv.txn(when=[stock < "029", stock < b"29", stock < "2027-01-04", stock != "29"])


@pytest.mark.parametrize("reverse", [False, True])
async def test_txn_returns_all_keys_that_it_scans_and_deletes(kv, reverse):
    keys = [b"{q}%04d" % number for number in range(2500)]
    await kv.put_many(dict.fromkeys(keys, "1"))
    keys.sort(reverse=reverse)
    scans = [Scan(prefix="{q}", reverse=reverse, limit=limit) for limit in (0, 1200)]
    result = await kv.txn(then=[*scans, DeleteRange(prefix="{q}"), scans[0]])
    whole, limited, deleted, after = result.results
    assert ([item.key for item in whole.items], whole.count, whole.more) == (keys, 2500, False)
    assert ([item.key for item in limited.items], limited.next_key) == (keys[:1200], keys[1200])
    assert (deleted.deleted, after.items, after.more) == (2500, (), False)


async def test_string_as_duration_is_rejected(kv):
    for option in ("ttl", "timeout"):
        with pytest.raises(TypeError, match="'5' is not a duration"):
            await kv.put("a", "1", **{option: "5"})


def test_abbreviated_cluster_id_is_rejected():
    with pytest.raises(InvalidRequest, match="give the full id"):
        AsyncClient(cluster_id="4b87…92")


async def test_view_of_one_key_and_of_a_range(kv):
    await kv.put_many({"config": "1", "config/a": "2", "z": "3"})
    async with kv.view(key="config") as one, kv.view("config", "d") as bounded:
        await kv.put("config", "4")
        await one.wait_for()
        assert (len(bounded), one["config"].text, len(one)) == (2, "4", 1)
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


async def test_conflict_is_temporary_unless_the_caller_gave_the_expected_state(kv):
    async def interfere(old):
        await kv.increment("a")
        return "0"

    await kv.put("a", "1")
    with pytest.raises(Conflict) as mismatch:
        await kv.compare_and_set("a", "2", expected=None)
    with pytest.raises(Conflict) as update:
        await kv.update("a", interfere, attempts_max=2)
    with pytest.raises(Conflict) as commit:
        async with kv.transaction() as t:
            t.put("b", await interfere(await t.get("a")))
    errors = pickle.loads(pickle.dumps([mismatch.value, update.value, commit.value]))
    assert [error.is_temporary for error in errors] == [False, True, True]
