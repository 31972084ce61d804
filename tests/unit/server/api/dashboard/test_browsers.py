"""The dashboard's API for keys, leases, locks and queues, on a real node."""

import asyncio
import contextlib
from base64 import b64decode
from pathlib import Path

import aiohttp
import pytest

from kvorum import AsyncClient
from kvorum_server.api.dashboard import key_browser, recipe_browser
from kvorum_server.api.dashboard.key_browser import PREVIEW_BYTES, ROWS_MAX, encode
from kvorum_server.api.dashboard.recipe_browser import NAMES_MAX, list_recipes
from kvorum_server.auth.permissions import Permissions
from tests.kit.cluster import eventually
from tests.kit.local_node import local_node

KEY = f"/api/key?key_base64={encode(b'key')}"


async def test_writes_are_rejected_by_default(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path) as node,
        AsyncClient(node.config.listen) as kv,
        aiohttp.ClientSession(f"http://{node.config.listen}") as http,
    ):
        revision = (await kv.put("key", "x" * 10_000)).revision
        for method in ("PUT", "DELETE"):
            response = await http.request(method, f"{KEY}&revision={revision}")
            assert response.status == 403
            assert "--dashboard-editing on" in await response.text()
        assert (await http.delete("/api/change")).status == 403
        (row,) = (await (await http.get("/api/keys?prefix=k")).json())["items"]
        assert (row["key_base64"], row["bytes"]) == (encode(b"key"), 10_000)
        assert row["preview_base64"] == encode(b"x" * PREVIEW_BYTES)


async def test_write_requires_same_origin_and_current_revision(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path, dashboard_editing="on", value_bytes_max=1000) as node,
        AsyncClient(node.config.listen) as kv,
        aiohttp.ClientSession(f"http://{node.config.listen}") as http,
    ):
        revision = (await kv.put("key", "old", ttl=600)).revision
        before, current = await kv.get("key"), f"{KEY}&revision={revision}"
        for method in ("PUT", "DELETE"):
            for path, headers, status in (
                (current, {"Origin": "http://other.example"}, 403),
                (current, {"Origin": "null"}, 403),
                (current, {"Host": "other.example"}, 403),
                (f"{KEY}&revision={revision + 1}", {}, 409),
                (KEY, {}, 400),
                ("/api/key?key_base64=*&revision=1", {}, 400),
                ("/api/key?revision=1", {}, 400),
            ):
                response = await http.request(method, path, headers=headers, data=b"new")
                assert response.status == status, (method, path, await response.text())
        assert (await http.put(f"{KEY}&revision=0")).status == 409
        assert (await http.put(current, data=b"x" * 2000)).status == 400
        for method in ("POST", "OPTIONS"):
            assert (await http.request(method, current)).status == 405
        assert await kv.get("key") == before

        assert (await http.put(current, data=b"x" * 1000)).status == 200
        item = (await (await http.get(KEY)).json())["item"]
        assert (b64decode(item["value_base64"]), item["ttl"]["ttl_seconds"]) == (b"x" * 1000, 600)
        history = await (await http.get(KEY.replace("/key", "/history"))).json()
        assert [one["bytes"] for one in history["events"]] == [1000, 3]


async def test_invalid_login_and_future_revision_have_status_400(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path) as node,
        aiohttp.ClientSession(f"http://{node.config.listen}") as http,
    ):
        assert (await http.get(f"{KEY}&revision=99")).status == 400
        for body, charset in (('{"user": "a", "password": "\\ud800"}', "utf-8"), ("{}", "unknown")):
            headers = {"Content-Type": f"application/json; charset={charset}"}
            assert (await http.post("/login", data=body, headers=headers)).status == 400


async def test_partly_readable_prefix_is_listed_in_pages(tmp_path: Path) -> None:
    reader = Permissions((b"a/", b"a/c/2", b"a/e", b"a/e\x00", b"a/\xff"), (), frozenset())
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        keys = (b"a/", b"a/b/1", b"a/b/2", b"a/c/1", b"a/c/2", b"a/d/1", b"a/e", b"a/\xff", b"b")
        await kv.put_many(dict.fromkeys(keys, ""))
        for delimiter, after, expected, more in (
            (b"/", b"", [b"a/", b"a/b/", b"a/c/"], True),
            (b"/", b"b/", [b"a/c/", b"a/e", b"a/\xff"], False),
            (b"", b"b/2", [b"a/c/1", b"a/e", b"a/\xff"], False),
        ):
            page = await key_browser.list_keys(kv, reader, b"a/", delimiter, after, 3)
            assert [b64decode(row["key_base64"]) for row in page["items"]] == expected
            assert page["more"] == more


async def test_search_that_runs_out_of_time_can_be_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_browser, "SEARCH_SECONDS", 0)
    monkeypatch.setattr(key_browser, "SEARCH_STEP_KEYS", 2)
    monkeypatch.setattr(recipe_browser, "SEARCH_SECONDS", 0)
    monkeypatch.setattr(recipe_browser, "SEARCH_STEP_NAMES", 2)
    reader = Permissions((b"\x01",), (), frozenset())
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        for name in "abc":
            await kv.put(f"k/{name}", "")
            await kv.queue(name).put("")
        first = await key_browser.find_keys(kv, reader, b"k/", b"c", b"", 5, wildcards=False)
        assert (first["items"], first["cut"], first["last_base64"]) == ([], True, encode(b"k/b"))
        last = await key_browser.find_keys(kv, reader, b"k/", b"c", b"b", 5, wildcards=False)
        assert (len(last["items"]), last["more"]) == (1, False)
        first = await list_recipes(kv, "queues", b"", b"", b"c")
        assert (first["recipes"], first["cut"]) == ([], True)
        last = await list_recipes(kv, "queues", b"", b64decode(first["next_base64"]), b"c")
        assert (len(last["recipes"]), last["next_base64"]) == (1, None)


async def test_leases_are_listed_in_pages(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path) as node,
        AsyncClient(node.config.listen) as kv,
        aiohttp.ClientSession(f"http://{node.config.listen}") as http,
    ):
        ids = sorted(await asyncio.gather(*(kv.grant_lease(600) for _ in range(ROWS_MAX + 1))))
        first = await (await http.get("/api/leases")).json()
        last = await (await http.get(f"/api/leases?after={first['leases'][-1]['id']}")).json()
        assert [int(one["id"]) for one in first["leases"] + last["leases"]] == ids
        assert (first["more"], last["more"]) == (True, False)


async def test_locks_of_all_kinds_are_listed_in_pages_with_their_holders(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path) as node,
        AsyncClient(node.config.listen) as kv,
        contextlib.AsyncExitStack() as held,
    ):
        shared, semaphore = kv.read_write_lock("shared"), kv.semaphore("pool", permits=2)
        plain = [kv.lock(f"lock {index}") for index in range(NAMES_MAX + 1)]
        for lock in (*plain, shared.read(), semaphore.permit()):
            await held.enter_async_context(lock)
        others, queued = [], (shared.read(), shared.write(), shared.read())
        for count, lock in enumerate(queued, 2):
            others.append(asyncio.create_task(lock.acquire()))

            async def has_queued(count: int = count) -> bool:
                found = await list_recipes(kv, "locks", b"shared", b"")
                return bool(found["recipes"][0]["count"] == count)

            await eventually(has_queued, "the client is in the lock's queue")
        first = await list_recipes(kv, "locks", b"", b"")
        last = await list_recipes(kv, "locks", b"", b64decode(first["next_base64"]))
        for task in others:
            task.cancel()
        await asyncio.wait(others)
    assert (len(first["recipes"]), last["next_base64"]) == (NAMES_MAX, None)
    assert [one["kind"] for one in last["recipes"]] == ["lock", "read_write_lock", "semaphore"]
    assert [(one["mode"], one["state"]) for one in last["recipes"][1]["entries"]] == [
        ("read", "holding"),
        ("read", "holding"),
        ("write", "waiting"),
        ("read", "waiting"),
    ]
