"""Tests for views (in-memory caches updated by a watch), using a fake node."""

import asyncio

import pytest

from kvorum._blocking_client import Client
from kvorum._client import AsyncClient
from kvorum._errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    PermissionDenied,
    Unauthenticated,
)
from kvorum._io.environment import Environment
from kvorum._recipes.view import BlockingView, View
from kvorum_proto import command_pb2 as wire
from tests.unit.client.client_watch_node import REVISION, Node, node_and_client, until
from tests.unit.client.client_watch_setup import event


def item(key: str, value: str = "v") -> wire.Item:
    """Return an item that exists before the view starts."""
    return event(2, key, value).item


def values(view: View | BlockingView) -> dict[str, str]:
    """Return the view's keys and values as strings."""
    return {key.decode(): found.value.decode() for key, found in view.items()}


async def test_view_shows_initial_items_and_changes() -> None:
    async with node_and_client() as (node, kv):
        node.items = [item("a"), item("b")]
        async with kv.view(prefix="") as view:
            assert values(view) == {"a": "v", "b": "v"}
            assert repr(view) == f"<View of 2 items at revision {REVISION}>"
            await until(lambda: node.watches)
            for key in view:
                node.send_events(event(11, "a", ""), event(12, "c", "new"))
                await view.wait_for(12)
                assert key in (b"a", b"b"), "updates do not affect an active iterator"
                break
            assert values(view) == {"b": "v", "c": "new"}
            assert view["c"] is view[b"c"]
            assert view.get(b"a") is None
            assert b"a" not in view
            assert view.revision == 12
            assert view.stale_for < 5.0
        await until(lambda: not node.watches)
        assert len(view) == 2, "items remain after closing"
        with pytest.raises(ClientClosed, match="is no longer updated"):
            await view.wait_for(13)


async def test_wait_for_blocks_until_revision_or_timeout() -> None:
    async with node_and_client() as (node, kv), kv.view(prefix="k") as view:
        await until(lambda: node.watches)
        await view.wait_for()
        with pytest.raises(DeadlineExceeded, match=r"within 0\.05 s: it is at revision 10,"):
            await view.wait_for(11, timeout=0.05)
        waiting = asyncio.ensure_future(view.wait_for(11))
        node.send_events(event(11))
        await waiting
        assert b"k" in view


async def test_wait_for_revision_with_several_partitions_is_rejected() -> None:
    async with node_and_client(partitions=2) as (_, kv), kv.view() as view:
        await view.wait_for()
        with pytest.raises(InvalidRequest, match="leave out the revision"):
            await view.wait_for(11)


async def test_simultaneous_changes_are_coalesced() -> None:
    async with node_and_client() as (node, kv):
        seen: list[dict[str, str]] = []

        async def follow(view: View) -> None:
            async for _ in view.changes():
                seen.append(values(view))

        async with kv.view(prefix="k") as view:
            following = asyncio.ensure_future(follow(view))
            await until(lambda: node.watches and seen)
            node.send_events(event(11, "k1"), event(12, "k2"), event(13, "k1", ""))
            await view.wait_for(13)
            node.send_events(event(14, "k2", ""))
            await view.wait_for(14)
        await following
        assert seen[0] == {}
        assert {"k2": "v"} in seen
        assert seen[-1] == {}


async def test_view_reloads_after_compaction() -> None:
    async with node_and_client() as (node, kv):
        node.items = [item("a"), item("b")]
        async with kv.view() as view:
            await until(lambda: node.watches)
            node.items, node.revision = [item("b", "new")], 500
            node.end(wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=400))
            assert len(view) == 2
            await until(lambda: view.reloads)
            assert values(view) == {"b": "new"}
            assert view.revision == 500
            await until(lambda: node.start_revisions == [11, 501])
            node.send_events(event(501, "c"))
            await view.wait_for(501)
            assert len(view) == 2


async def test_reload_outlasts_lock_of_abandoned_transaction() -> None:
    async with node_and_client() as (node, kv):
        node.items = [item("a")]
        async with kv.view(timeout=0.05) as view:
            await until(lambda: node.watches)
            node.items, node.revision, node.is_locked = [item("b")], 500, True
            node.end(wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=400))
            await asyncio.sleep(0.2)
            assert values(view) == {"a": "v"}, "the cached items are still served"
            node.is_locked = False
            await until(lambda: view.reloads)
            assert values(view) == {"b": "v"}
            await view.wait_for()


async def test_client_close_raises_in_waiters() -> None:
    async with node_and_client() as (node, kv), kv.view() as view:
        changes = view.changes()
        await anext(changes)
        following = asyncio.ensure_future(anext(changes))
        await until(lambda: node.watches)
        await kv.close()
        with pytest.raises(ClientClosed):
            await following
        with pytest.raises(ClientClosed):
            await view.wait_for(12)
        with pytest.raises(ClientClosed):
            values(view)


@pytest.mark.parametrize(
    ("code", "kind"),
    [(wire.PERMISSION_DENIED, PermissionDenied), (wire.UNAUTHENTICATED, Unauthenticated)],
)
async def test_view_after_auth_error_raises_instead_of_serving_stale_items(
    code: wire.ErrorCode, kind: type[Exception]
) -> None:
    async with node_and_client() as (node, kv):
        node.items = [item("a")]
        async with kv.view() as view:
            changes = view.changes()
            await anext(changes)
            await until(lambda: node.watches)
            node.login_error = "not you"
            node.end(wire.Error(code=code, message="not you"))
            with pytest.raises(kind):
                await anext(changes)
            for access in (len, list, values, lambda one: one.get("a")):
                with pytest.raises(kind, match="not you"):
                    access(view)
            assert repr(view).startswith("<View of 1 items")
        assert values(view) == {"a": "v"}


async def test_view_ended_as_unauthenticated_resumes_on_a_new_stream() -> None:
    async with node_and_client() as (node, kv), kv.view() as view:
        await until(lambda: node.watches)
        node.end(wire.Error(code=wire.UNAUTHENTICATED, message="log in again"))
        await until(lambda: len(node.start_revisions) == 2)
        assert node.start_revisions[0] == node.start_revisions[1]
        assert values(view) == {}


async def test_client_close_during_reload_raises_in_waiter() -> None:
    async with node_and_client() as (node, kv), kv.view() as view:
        await until(lambda: node.watches)
        node.is_silent = True
        node.end(wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=400))
        waiting = asyncio.ensure_future(view.wait_for(12))
        await until(lambda: node.progress_requests > 1)
        await kv.close()
        with pytest.raises(ClientClosed):
            await waiting


def test_blocking_view_behaves_like_async_view(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    node.items = [item("a")]
    monkeypatch.setattr(AsyncClient, "_environment", Environment(connect=node.connect))
    with Client("n1:7400") as kv, kv.view() as view:
        assert isinstance(view, BlockingView)
        assert values(view) == {"a": "v"}
        assert next(view.changes()) == view.revision == REVISION
        kv._thread.run(lambda: until(lambda: node.watches))
        kv._thread.post(lambda: node.send_events(event(11, "b")))
        view.wait_for(11)
        assert (len(view), view.reloads) == (2, 0)
        keys = view.keys()
        kv._thread.post(lambda: node.send_events(event(12, "a", "")))
        view.wait_for(12)
        assert [view[key].value for key in keys] == [b"v", b"v"], "the keys are a snapshot"
        assert dict(view) == dict(view.items())
        assert list(view) == list(view.keys()) == [b"b"]
        assert [found.value for found in view.values()] == [b"v"]
        rejection = wire.Error(code=wire.PERMISSION_DENIED, message="not you")
        kv._thread.post(lambda: node.end(rejection))
        for access in (lambda: list(view.changes()), view.keys, view.items, view.values):
            with pytest.raises(PermissionDenied):
                access()
