"""Tests for the blocking client when signal handlers raise or call it at any point.

No resource stays acquired, no result is lost, and no thread hangs. ``Room`` represents locks, jobs,
leases and other resources that are acquired and released.
"""

import asyncio
import gc
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain
from typing import Any, Self

import pytest

from kvorum import Client, ClientClosed
from kvorum._blocking import BlockingContext, acquiring, blocking, iterating, releasing
from kvorum._client import AsyncClient
from kvorum._io.environment import Environment
from tests.kit.cluster import UNREACHABLE
from tests.unit.client.client_watch_node import Node, until
from tests.unit.client.client_watch_setup import event as put
from tests.unit.client.interrupts import each_interrupt

BEFORE_GIVING = "releasing.<locals>.call"
"""The first instruction of a releasing method, before the release has started."""


class Room:
    """A resource that counts its holders."""

    def __init__(self) -> None:
        self.inside = 0

    async def __aenter__(self) -> Self:
        await self.enter()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.leave()

    async def enter(self) -> None:
        """Acquire the resource."""
        await asyncio.sleep(0)
        self.inside += 1

    async def leave(self) -> None:
        """Release the resource."""
        await asyncio.sleep(0)
        self.inside -= 1

    async def ask(self, function: Any) -> int:
        """Accept a callback."""
        answer = function()
        return int(await answer)

    async def numbers(self) -> AsyncIterator[int]:
        """Return an async iterator."""
        for number in range(4):
            await asyncio.sleep(0)
            yield number


class BlockingRoom(BlockingContext[Room]):
    """See Room."""

    enter = acquiring(Room.enter, Room.leave)
    leave = releasing(Room.leave)
    ask = blocking(Room.ask)
    numbers = iterating(Room.numbers)


@pytest.fixture
def client() -> Iterator[Client]:
    """Yield a client that never reaches a cluster."""
    with Client(UNREACHABLE) as client:
        yield client


@pytest.fixture
def room(client: Client) -> BlockingRoom:
    return BlockingRoom(Room(), client._thread)


# --- Handlers that raise ---


def test_interrupted_with_block_always_releases(room: BlockingRoom) -> None:
    def scenario() -> None:
        with room:
            assert room._original.inside == 1

    for place in each_interrupt(scenario):
        assert room._original.inside == 0, place


def test_interrupted_acquire_holds_nothing(room: BlockingRoom) -> None:
    for place in each_interrupt(room.enter):
        assert room._original.inside == 0, place
    assert room._original.inside == 1, "the last run was not interrupted"


def test_interrupted_release_completes(room: BlockingRoom) -> None:
    places = each_interrupt(room.leave)
    assert next(places).startswith(BEFORE_GIVING)
    for place in places:
        assert room._original.inside == -1, place
        room._original.inside = 0


def test_interrupted_iterator_loses_no_items(room: BlockingRoom) -> None:
    numbers = room.numbers()
    found: list[int] = []

    def scenario() -> None:
        for number in numbers:
            found.append(number)

    for place in each_interrupt(scenario):
        found += numbers
        assert found == [0, 1, 2, 3], place
        found.clear()
        numbers = room.numbers()


def test_interrupted_call_with_callback_leaves_no_pending_call(room: BlockingRoom) -> None:
    for _ in each_interrupt(lambda: room.ask(lambda: 42)):
        assert not room._thread.calls
    assert room.ask(lambda: 42) == 42


def test_interrupted_watch_loses_no_events(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    monkeypatch.setattr(AsyncClient, "_environment", Environment(connect=node.connect))
    with Client("n1:7400") as kv, kv.watch("k") as watch:
        kv._thread.run(lambda: until(lambda: node.watches))
        delivered, read = 10, [10]

        def produce() -> None:
            nonlocal delivered
            delivered += 2
            events = put(delivered - 1), put(delivered)
            kv._thread.post(lambda: node.send_events(*events))

        def scenario() -> None:
            while read[-1] < delivered:
                event = watch.next() if delivered % 4 else next(watch)
                assert event is not None
                read.append(event.revision)

        produce()
        for place in each_interrupt(scenario):
            scenario()
            assert read == list(range(10, delivered + 1)), place
            produce()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_second_signal_stops_waiting_but_release_completes(room: BlockingRoom) -> None:
    """The exception is when both signals arrive before the release has started."""

    def scenario() -> None:
        with room:
            pass

    async def settled() -> None:
        await until(lambda: len(room._thread.calls) == 1)  # only this call remains

    for place in each_interrupt(scenario, twice=True):
        room._thread.run(settled)
        if room._original.inside and place.startswith(BEFORE_GIVING):
            room.leave()
        assert room._original.inside == 0, place


def test_callback_does_not_start_after_interrupt(room: BlockingRoom) -> None:
    is_over = False

    def handler() -> None:
        nonlocal is_over
        is_over = True
        raise TimeoutError

    def function() -> int:
        assert not is_over
        return 42

    for _ in each_interrupt(lambda: room.ask(function), handler):
        is_over = False


def test_acquire_abandoned_at_completion_is_released_once(room: BlockingRoom) -> None:
    async def enter() -> None:
        await room._original.enter()
        asyncio.get_running_loop().call_soon(call.abandon)  # before completion is reported

    async def settled() -> None:
        await until(lambda: len(room._thread.calls) == 1)  # only this call remains

    call = room._thread.call(enter, room._original.leave)
    room._thread.wait(call)
    room._thread.run(settled)
    assert call.is_settled
    assert room._original.inside == 0


# --- Handlers that use the client ---


def test_handler_can_use_interrupted_client(room: BlockingRoom) -> None:
    def scenario() -> None:
        with room:
            assert list(room.numbers()) == [0, 1, 2, 3]

    def handler() -> None:
        with room:
            assert room.ask(lambda: 42) == 42

    for place in each_interrupt(scenario, handler):
        assert room._original.inside == 0, place


def test_handler_can_close_interrupted_client() -> None:
    clients: list[Client] = []

    def scenario() -> None:
        clients.append(Client(UNREACHABLE))
        with suppress(ClientClosed), clients[-1] as kv:
            BlockingRoom(Room(), kv._thread).ask(lambda: 42)

    def handler() -> None:
        for kv in clients[-1:]:
            kv.close()

    for _ in each_interrupt(scenario, handler):
        clients[-1].close()
    assert len(clients) > 50


# --- Other cleanup paths ---


def test_release_from_loop_thread_completes(room: BlockingRoom) -> None:
    room.enter()
    room._thread.post(room.leave)
    room._thread.run(lambda: until(lambda: not room._original.inside))
    assert not room._thread.calls


def test_program_exits_while_resource_is_held() -> None:
    """Python finalizes the remaining objects after other threads have stopped."""
    program = """
from kvorum import Client
from tests.unit.client.test_interrupts import BlockingRoom, Room
kv = Client("n1:1")
def numbers():
    with BlockingRoom(Room(), kv._thread):
        yield from range(10)
held = numbers()
print(next(held))
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    assert (ended.stdout, ended.stderr) == ("0\n", "")


def test_body_exception_is_not_masked_by_closed_client(client: Client, room: BlockingRoom) -> None:
    def fail() -> None:
        with room:
            client.close()
            raise ValueError("of the body")

    with pytest.raises(ValueError, match="of the body"):
        fail()
    with pytest.raises(ClientClosed) as first:
        room.enter()
    with pytest.raises(ClientClosed) as second:
        room.enter()
    assert first.value is not second.value, "each error needs its own traceback"


def test_threads_may_share_an_iterator(room: BlockingRoom) -> None:
    with ThreadPoolExecutor(4) as pool:
        for _ in range(50):
            found = pool.map(list, [room.numbers()] * 4)  # type: ignore[var-annotated]
            assert sorted(chain.from_iterable(found)) == [0, 1, 2, 3]


def test_error_of_abandoned_call_is_not_logged(room: BlockingRoom) -> None:
    delivered: list[object] = []

    async def listen() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: delivered.append(context)
        )

    async def fail() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            raise ValueError

    def scenario() -> None:
        with suppress(ValueError):
            room._thread.run(fail)

    room._thread.run(listen)
    for _ in each_interrupt(scenario):
        gc.collect()
    assert not delivered
