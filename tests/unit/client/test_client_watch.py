"""Tests for the public watch API, using a fake node with in-memory streams.

These tests cover waiting, cancellation and cleanup. ``tests/integration/client/test_watches.py``
tests watches against real nodes.
"""

import asyncio
import gc
import json
from typing import Any

import pytest

from kvorum._blocking_client import Client
from kvorum._client import AsyncClient
from kvorum._errors import ClientClosed, Compacted, InvalidRequest
from kvorum._io.environment import Environment
from kvorum._io.loop_thread import LoopCall, LoopThread
from kvorum._kv.watch import BlockingWatch, Watch
from kvorum._types import Event
from kvorum_proto import command_pb2 as wire
from tests.unit.client.client_watch_node import REVISION, Node, node_and_client, until
from tests.unit.client.client_watch_setup import event as put


async def revisions(watch: Watch, count: int) -> list[int]:
    """Return the revisions of the next `count` events."""
    return [(await anext(watch)).revision for _ in range(count)]


# --- Starting ---


async def test_watch_starts_at_revision_when_entered() -> None:
    async with node_and_client() as (node, kv):
        async with kv.watch("k") as watch:
            assert watch.places == {1: REVISION + 1}
            await until(lambda: node.watches)
            assert node.start_revisions == [REVISION + 1]
            node.send_events(put(11), put(12))
            assert await revisions(watch, 2) == [11, 12]
            assert watch.places == {1: 12}
            assert 0.0 <= watch.stale_for < 5.0
        await until(lambda: not node.watches)


async def test_watch_without_context_starts_on_first_iteration() -> None:
    async with node_and_client() as (node, kv):
        watch = kv.watch("k")
        assert (watch.places, watch.stale_for) == ({}, 0.0)
        first = asyncio.ensure_future(anext(watch))
        await until(lambda: node.watches)
        node.send_events(put(11))
        assert (await first).revision == 11


async def test_a_range_is_watched_in_every_partition() -> None:
    async with node_and_client(partitions=2) as (node, kv):
        async with kv.watch(prefix="k") as watch:
            await until(lambda: len(node.watches) == 2)
            node.send_events(put(15), group=2)
            assert await revisions(watch, 1) == [15]
            places = watch.places
            assert places == {1: 11, 2: 15}
        async with kv.watch(prefix="k", from_revision=places):
            await until(lambda: node.start_revisions == [11, 11, 11, 15])
        stored = json.dumps(places), json.dumps(sorted(places.items()))
        for started, text in enumerate(stored, 2):
            async with kv.watch(prefix="k", from_revision=json.loads(text)) as watch:
                assert watch.places == places
                await until(lambda started=started: node.start_revisions[2 * started :] == [11, 15])  # type: ignore[misc]
        async with kv.watch(prefix="k", from_revision=1):
            await until(lambda: node.start_revisions[8:] == [1, 1])
        for invalid_position in ("5", 5.0, {"one": 5}, {1: "5"}, [5]):
            with pytest.raises(
                InvalidRequest, match="it must be a revision, or a mapping from partition"
            ):
                await anext(kv.watch(prefix="k", from_revision=invalid_position))  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match="from_revision has revisions for groups"):
            await anext(kv.watch(prefix="k", from_revision={1: 5}))
        for too_low in (-3, {1: 5, 2: 0}):
            with pytest.raises(InvalidRequest, match="the first revision is 1"):
                await anext(kv.watch(prefix="k", from_revision=too_low))


def test_invalid_watch_arguments_are_rejected() -> None:
    kv = AsyncClient("n1:7400")
    with pytest.raises(InvalidRequest, match="not both"):
        kv.watch("k", prefix="k")
    with pytest.raises(InvalidRequest, match="reserved"):
        kv.watch("\x00lock")
    with pytest.raises(InvalidRequest, match='must be "put" or "delete"'):
        kv.watch("k", only="update")  # type: ignore[arg-type]


# --- Ending ---


async def test_garbage_collected_watch_is_canceled() -> None:
    async with node_and_client() as (node, kv):

        async def read_one() -> Event:
            async for event in kv.watch("k"):
                return event
            raise AssertionError("a watch does not end")

        reading = asyncio.ensure_future(read_one())
        await until(lambda: node.watches)
        node.send_events(put(11))
        await reading
        gc.collect()
        await until(lambda: not node.watches)
        assert not kv._caller.connections.watches._readers


async def test_cancelling_loses_no_event() -> None:
    async with node_and_client() as (node, kv), kv.watch("k") as watch:
        await until(lambda: node.watches)
        for revision in range(11, 30):
            waiting = asyncio.ensure_future(anext(watch))
            await asyncio.sleep(0)
            node.send_events(put(revision))
            for _ in range(revision % 7):
                await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait([waiting])
            if waiting.cancelled():
                assert await revisions(watch, 1) == [revision]


async def test_close_ends_iteration_in_other_task() -> None:
    async with node_and_client() as (node, kv):
        watch = kv.watch("k")

        async def read_all() -> list[Event]:
            return [event async for event in watch]

        reading = asyncio.ensure_future(read_all())
        await until(lambda: node.watches)
        with pytest.raises(RuntimeError, match="another task is already reading"):
            await anext(watch)
        await watch.close()
        assert await reading == []
        await watch.close()
        assert [event async for event in watch] == []


def test_unstarted_watch_reports_initial_places() -> None:
    """`places` holds the revisions from which a watch resumes. An application that saves them while
    the cluster is down must get back the revisions that it passed in.
    """
    assert AsyncClient("n1:7400").watch("a", from_revision={"1": 7}).places == {1: 7}


async def test_watch_closed_before_start_never_starts() -> None:
    async with node_and_client() as (node, kv):
        watch = kv.watch("k")
        await watch.close()
        assert [event async for event in watch] == []
        assert not node.start_revisions


async def test_watch_on_closed_client_raises_client_closed() -> None:
    async with node_and_client() as (node, kv):
        watch = kv.watch("k")
        reading = asyncio.ensure_future(anext(watch))
        await until(lambda: node.watches)
        await kv.close()
        with pytest.raises(ClientClosed):
            await reading
        with pytest.raises(ClientClosed):
            await anext(watch)
        with pytest.raises(ClientClosed):
            await anext(kv.watch("k", from_revision=3))


async def test_compacted_error_carries_oldest_revision() -> None:
    async with node_and_client() as (node, kv), kv.watch("k", from_revision=2) as watch:
        await until(lambda: node.watches)
        node.end(wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=7))
        with pytest.raises(Compacted) as caught:
            await anext(watch)
        assert caught.value.oldest_revision == 7


# --- Blocking API ---


def test_blocking_watch_behaves_like_async_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    monkeypatch.setattr(AsyncClient, "_environment", Environment(connect=node.connect))
    with Client("n1:7400") as kv, kv.watch("k") as watch:
        assert isinstance(watch, BlockingWatch)
        assert watch.places == {1: REVISION + 1}
        kv._thread.run(lambda: until(lambda: node.watches))
        kv._thread.post(lambda: node.send_events(put(11), put(12)))
        assert [next(watch).revision, next(watch).revision] == [11, 12]
        assert list(watch.present()) == []
        watch.close()
        assert list(watch) == []


def test_blocking_iterator_switches_threads_once_per_page(monkeypatch: pytest.MonkeyPatch) -> None:
    node, switches = Node(), 0
    wait = LoopThread._wait

    def counted(thread: LoopThread, call: LoopCall[Any]) -> None:
        nonlocal switches
        switches += 1
        wait(thread, call)

    monkeypatch.setattr(AsyncClient, "_environment", Environment(connect=node.connect))
    monkeypatch.setattr(LoopThread, "_wait", counted)
    node.items = [put(9, f"k{number:03}").item for number in range(500)]
    keys = [item.key for item in node.items]
    with Client("n1:7400") as kv, kv.watch(prefix="k") as watch:
        transaction = kv.transaction().__enter__()  # the fake node cannot validate it
        for found in (kv.scan(prefix="k"), transaction.scan(prefix="k"), watch.present()):
            switches = 0
            assert [one.key for one in found] == keys
            assert switches == 2, "one switch for the page and one for the end"
        kv._thread.run(lambda: until(lambda: node.watches))
        kv._thread.post(lambda: node.send_events(*(put(11, key.decode()) for key in keys)))
        switches = 0
        assert [next(watch).key for _ in keys] == keys
        assert switches == 1
