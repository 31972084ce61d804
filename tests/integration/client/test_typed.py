"""Values as text, JSON or models, with both clients."""

import io
import os
import pickle
import subprocess
import sys

import pytest

from kvorum import (
    JSON,
    TEXT,
    Client,
    Codec,
    Conflict,
    DecodeError,
    InvalidRequest,
    OutOfBounds,
    TypedTransaction,
    TypedView,
    TypedWatch,
)
from kvorum._typed import client, values
from tests.unit.client.interrupts import each_interrupt


async def test_invalid_value_raises_an_error_that_names_its_key(kv):
    await kv.put("config", b"\xff")
    item, typed = await kv.get("config"), await kv.typed(TEXT).get("config")
    assert isinstance(typed, values.TypedItem)
    for read in (lambda: item.text, item.json, lambda: typed.value):
        with pytest.raises(DecodeError, match="value of b'config'") as raised:
            read()
        assert pickle.loads(pickle.dumps(raised.value)).key == b"config"
    with pytest.raises(DecodeError):
        await kv.typed(JSON).update("config", lambda old: 1)
    await kv.typed(JSON).compare_and_set("config", 1, expected=typed)
    assert (await kv.get("config")).json() == 1


async def test_view_and_watch_survive_an_invalid_value(kv):
    numbers = kv.typed(JSON)
    async with numbers.view("size") as sizes, numbers.watch("size", previous=True) as changes:
        assert isinstance(sizes, TypedView)
        assert isinstance(changes, TypedWatch)
        await kv.put_many({"size": "{oops", "size2": "0"})
        await sizes.wait_for()
        with pytest.raises(DecodeError):
            _ = sizes["size"].value
        await numbers.put("size", [3])
        await sizes.wait_for()
        assert {key: item.value for key, item in sizes.items()} == {b"size": [3]}
        assert sizes["size"].value is sizes["size"].value
        await kv.delete("size")
        _, second, third = [await changes.next(timeout=30) for _ in range(3)]
        assert (second.value, third.value, third.previous.value) == ([3], None, [3])


async def test_wrong_arguments_are_rejected_before_anything_is_written(kv):
    with pytest.raises(TypeError, match="Codec"):
        kv.typed(int)
    with pytest.raises(TypeError, match="two functions"):
        Codec("json", int)
    with pytest.raises(TypeError, match="only str"):
        await kv.typed(TEXT).put("a", b"bytes")
    with pytest.raises(ValueError, match="JSON"):
        await kv.typed(JSON).put("a", float("nan"))
    with pytest.raises(TypeError, match="the item that get"):
        await kv.typed(JSON).compare_and_set("a", 2, expected=1)
    assert await kv.count() == 0


def test_blocking_client_has_the_same_behavior(cluster):
    with Client(cluster.endpoints) as kv:
        ports = kv.typed(Codec(str, int))
        assert isinstance(ports, client.BlockingTypedClient)
        with ports.view(prefix="port/") as known, ports.watch(prefix="port/") as changes:
            ports.put("port/a", 80)
            stale = ports.get("port/a")
            assert ports.update("port/a", lambda port: port + 1).value == 81
            with pytest.raises(Conflict):
                ports.compare_and_set("port/a", 1, expected=stale)
            known.wait_for()
            assert [item.value for item in dict(known).values()] == [81]
            assert [next(changes).value for _ in range(2)] == [80, 81]
        assert [item.value for item in ports.scan(prefix="port/")] == [81]


PROGRAM = """
from collections.abc import Mapping
from typing import assert_type
import kvorum
from kvorum import TEXT, AsyncClient, Client, Item, PutResult, TypedItem

async def views_accept_str_keys(kv: Client, async_kv: AsyncClient) -> Mapping[bytes, Item]:
    with kv.view(prefix="a") as view, kv.typed(TEXT).view(prefix="a") as texts:
        assert "a" in view and b"a" in view and "a" in texts
        assert_type(view.get("a"), Item | None)
        assert_type(view.get(b"a", 1), Item | int)
        assert_type(texts.get("a"), TypedItem[str] | None)
        assert_type(list(view), list[bytes])
        assert 1 in view  # type: ignore[comparison-overlap]
        view.get(1)  # type: ignore[call-overload]
    async with async_kv.view("a") as items, async_kv.typed(TEXT).view("a") as typed:
        assert "a" in items and "a" in typed
        assert_type(items["a"], Item)
        assert_type(items.get("a"), Item | None)
        assert_type(typed.get("a"), TypedItem[str] | None)
        return items

async def bulk_calls_accept_str_keys(kv: Client, async_kv: AsyncClient, key: str | bytes) -> None:
    items, names = kv.get_many(["a", b"b"]), {"a": "1"}
    assert "a" in items and "a" in await async_kv.typed(TEXT).get_many(names)
    assert_type(items.get("a"), Item | None)
    assert_type(kv.put_many(names)["a"], PutResult)
    kv.put_many({"a": "1", "b": b"2"})
    kv.put_many({b"a": "1"})
    kv.put_many({key: "1"})
    await async_kv.put_many({"a": "1", "b": b"2"})
    kv.put_many({1: "1"})  # type: ignore[type-var]

async def with_asyncio(kv: AsyncClient) -> None:
    assert_type(await kv.typed(TEXT).get("a"), TypedItem[str] | None)
    await kv.typed(TEXT).put("a", 1)  # type: ignore[arg-type]

def with_threads(kv: Client) -> None:
    assert_type(kv.typed(TEXT).get("a"), TypedItem[str] | None)
    assert_type(next(kv.typed(TEXT).watch("a")).value, str | None)
    assert_type(kv.typed(TEXT).view("a")["a"].value, str)
    kv.typed(TEXT).put("a", 1)  # type: ignore[arg-type]

def results_are_generic(kv: Client, t: kvorum.BlockingTypedTransaction[str]) -> None:
    assert_type(t.get("a"), TypedItem[str] | None)
    t.put("a", b"bytes")  # type: ignore[arg-type]
    with kv.typed(TEXT).transaction() as typed, kv.transaction() as plain:
        results_are_generic(kv, typed)
        results_are_generic(kv, plain)  # type: ignore[arg-type]
        assert_type(plain.get("a"), Item | None)
        plain.put("a", 1)  # type: ignore[arg-type]
    assert_type(next(kv.typed(TEXT).snapshot().scan()), TypedItem[str])
    assert_type(next(kv.snapshot().scan()), Item)
    assert_type(next(kv.watch("a")), kvorum.Event)

async def results_need_no_check_for_none(kv: Client, async_kv: AsyncClient) -> int:
    kv.update("a", lambda old: "new").value
    kv.optimistic("a").update(lambda old: "new").value
    kv.typed(TEXT).update("a", lambda old: "new").value.upper()
    kv.counter("a").add().upper()  # type: ignore[union-attr]
    total: int = await async_kv.counter("a").add()
    return kv.counter("a").add()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_type_checker_infers_the_type_of_values(tmp_path):
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


async def test_typed_transaction_is_retried_after_a_conflict(kv):
    lists, seen = kv.typed(JSON), []

    async def append(t):
        assert isinstance(t, TypedTransaction)
        seen.append((await t.get("a")).value)
        if len(seen) == 1:
            await lists.put("a", [2])
        t.put("b", [*seen[-1], 3])
        t.delete("a")
        return [item.value async for item in t.scan()]

    await lists.put("a", [1])
    assert await lists.run_transaction(append) == [[2, 3]]
    items = await lists.get_many(["a", "b"])
    assert (seen, items["a"], items["b"].value) == ([[1], [2]], None, [2, 3])


def test_blocking_typed_transaction_commits_or_discards_its_writes(cluster):
    with Client(cluster.endpoints) as kv:
        ports = kv.typed(Codec(str, int))
        with ports.transaction() as t:
            t.put("a", 80)
        assert kv.transaction_outcome(t.id) == "committed"

        def move(t):
            t.put("b", t.get("a").value + 1)
            return [item.value for item in t.scan()]

        assert ports.run_transaction(move) == [80, 81]
        with pytest.raises(ZeroDivisionError):
            ports.run_transaction(lambda t: (t.delete("b"), 1 / 0))
        assert ports.delete("a").deleted
        assert [item and item.value for item in ports.get_many(["a", "b"]).values()] == [None, 81]


async def test_put_of_a_dict_points_to_the_json_codec(kv):
    with pytest.raises(TypeError, match=r"not dict; .*typed\(JSON\)"):
        await kv.put("a", {"users": 5})


async def test_typed_scan_that_stops_early_ignores_changes_to_later_keys(kv):
    await kv.put_many({"a": "1", "b": "2"})
    async with kv.typed(JSON).transaction() as t:
        first = await anext(t.scan())
        await kv.put("b", "3")
        t.put("a", first.value + 10)
    assert (await kv.get("a")).text == "11"


def test_interrupted_scan_of_a_transaction_loses_no_items(cluster):
    def scenario():
        for item in items:
            found.append(item.key)
            if item.key == b"c":  # stay within the page
                break

    with Client(cluster.endpoints) as kv:
        kv.put_many({"a": "", "c": ""})
        with kv.typed(TEXT).transaction() as t:
            t.put("b", "")
            items = t.scan()
            found = [next(items).key]
            for location in each_interrupt(scenario):
                found += [item.key for item in items]
                assert found == [b"a", b"b", b"c"], location
                items = t.scan()
                found = [next(items).key]


def test_scan_with_two_readers_validates_the_items_of_both(cluster):
    def start():
        t = kv.typed(TEXT).transaction().__enter__()
        items = t.scan()
        next(items)
        return t, items

    def read():
        next(items)

    with Client(cluster.endpoints) as kv:
        kv.put_many({"a": "", "b": "", "c": ""})
        t, items = start()
        # Python switches threads at the same points at which it runs signal handlers.
        for location in each_interrupt(read, read):
            kv.put("c", location)
            with pytest.raises(Conflict):
                t.__exit__(None, None, None)
            t, items = start()


def test_typed_increment_respects_its_bounds(cluster):
    with Client(cluster.endpoints) as kv:
        typed = kv.typed(JSON)
        typed.put("stock", 3)
        typed.run_transaction(lambda t: t.increment("stock", -2, minimum=0))
        with pytest.raises(OutOfBounds):
            typed.run_transaction(lambda t: t.increment("stock", -2, minimum=0))
        assert typed.get("stock").value == 1


async def test_update_that_only_modifies_its_argument_is_rejected(kv):
    await kv.put("cart", '{"tea": 1}')
    with pytest.raises(InvalidRequest, match="return the new value"):
        await kv.typed(JSON).update("cart", lambda cart: cart.update(milk=2))
    assert (await kv.get("cart")).json() == {"tea": 1}


@pytest.mark.parametrize(
    ("codec", "stored"),
    [
        (JSON, '{ "tea" : 1 }'),
        (JSON, "[NaN]"),
        (Codec(io.BytesIO.getvalue, io.BytesIO), "no equality"),
        (Codec(lambda value: os.urandom(8) + value, lambda raw: raw[8:]), "8 random bytes"),
    ],
)
async def test_update_that_returns_none_leaves_an_unmodified_value(kv, codec, stored):
    revision = (await kv.put("k", stored)).revision
    assert (await kv.typed(codec).update("k", lambda _: None)).mod_revision == revision
