"""Tests that blocking wrappers mirror their async originals and are safe to use from threads.

``Door`` represents the SDK's objects and has one member of each kind that they can have.
"""

import asyncio
import inspect
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, Self, get_args, get_origin

import pytest

import kvorum
from kvorum import Client, ClientClosed, InvalidRequest
from kvorum._blocking import (
    Blocking,
    BlockingContext,
    BlockingEvent,
    asynchronous,
    attribute,
    blocking,
    iterating,
    plain,
)
from kvorum._io.loop_thread import current_owner
from tests.kit.cluster import UNREACHABLE

SPECIAL = {
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
}


class Key:
    """An object that one method returns and another accepts."""

    def __init__(self, number: int) -> None:
        self._number = number

    async def number(self) -> int:
        """Return the number that was passed to the constructor."""
        return self._number


class BlockingKey(Blocking[Key]):
    """The synchronous wrapper of the async test class ``Key``."""

    number = blocking(Key.number)


class Door:
    """An async test class with properties, coroutines, an iterator and a context manager."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self.holder: object = None
        self.entered = asyncio.Event()

    @property
    def opened(self) -> asyncio.Event:
        """An event that is set by the first call to `open`."""
        return self._opened

    @property
    def width(self) -> int:
        """The width in centimeters."""
        return 90

    async def cut_key(self, number: int, *, copies: int = 1) -> Key:
        """Return a new ``Key``, to test that the synchronous API wraps returned objects."""
        return Key(number * copies)

    async def open(self, key: Key | Blocking[Key]) -> int:
        """Set the ``opened`` event and return the number of `key`, a ``Key`` or its wrapper."""
        self._opened.set()
        return await asynchronous(key).number()

    async def run_callback(self, function: Callable[[int], int | Awaitable[int]]) -> int:
        """Accept a callback."""
        answer = function(20)
        return (await answer if inspect.isawaitable(answer) else answer) + 1

    async def wait(self) -> None:
        """Wait until canceled."""
        self.entered.set()
        await asyncio.Event().wait()

    def owner(self) -> object:
        """Return the calling thread or task, as the SDK identifies it."""
        assert asyncio.get_running_loop().is_running()
        return current_owner()

    def keys(self, count: int) -> AsyncIterator[int]:
        """Return an async iterator over ``range(count)``."""

        async def numbers() -> AsyncIterator[int]:
            for number in range(count):
                yield number

        return numbers()

    async def __aenter__(self) -> Self:
        self.holder = current_owner()
        return self

    async def __aexit__(self, *error: object) -> None:
        assert self.holder is current_owner()
        self.holder = None


class BlockingDoor(BlockingContext[Door]):
    """The synchronous wrapper of the async test class ``Door``."""

    opened = attribute(Door.opened, BlockingEvent)
    width = attribute(Door.width)
    cut_key = blocking(Door.cut_key, BlockingKey)
    open = blocking(Door.open)
    run_callback = blocking(Door.run_callback)
    wait = blocking(Door.wait)
    owner = plain(Door.owner)
    keys = iterating(Door.keys)


@pytest.fixture
def client() -> Iterator[Client]:
    """Yield a client that never reaches a cluster."""
    with Client(UNREACHABLE) as client:
        yield client


@pytest.fixture
def door(client: Client) -> BlockingDoor:
    return BlockingDoor(Door(), client._thread)


@pytest.fixture
def interruptible() -> Iterator[None]:
    """Make SIGINT raise KeyboardInterrupt, even if the tests run as a background job."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


# --- Public interface ---


def wrapper_pairs(kind: type[Any] = Blocking) -> list[tuple[type, type]]:
    """Return every blocking wrapper class paired with its async original."""
    found: list[tuple[type, type]] = []
    for wrapper in kind.__subclasses__():
        (original,) = get_args(wrapper.__orig_bases__[0])
        original = get_origin(original) or original
        if inspect.isclass(original) and not issubclass(wrapper, Client | BlockingEvent):
            found.append((wrapper, original))
        found += wrapper_pairs(wrapper)
    return found


def public_members(kind: type) -> dict[str, Any]:
    """Return the public members of the class `kind` by name.

    Async special methods are listed under their synchronous names, such as ``__enter__``.
    """
    found = {name: value for base in reversed(kind.__mro__) for name, value in vars(base).items()}
    special = {SPECIAL.get(name, name): value for name, value in found.items()}
    return {
        name: value
        for name, value in special.items()
        if not name.startswith("_") or name in SPECIAL.values()
    }


@pytest.mark.parametrize(
    ("wrapper", "original"), wrapper_pairs(), ids=lambda kind: str(kind.__name__)
)
def test_wrapper_has_same_interface_as_original(wrapper: type, original: type) -> None:
    ours, theirs = public_members(wrapper), public_members(original)
    assert sorted(ours) == sorted(theirs)
    for name, value in ours.items():
        if isinstance(value, property):
            assert isinstance(theirs[name], property)
            assert value.__doc__
        elif name not in SPECIAL.values():
            assert inspect.signature(value).parameters == inspect.signature(theirs[name]).parameters
            assert not inspect.iscoroutinefunction(value)
            assert value.__doc__


def test_wrappers_of_public_classes_are_exported() -> None:
    public_wrappers = {
        wrapper.__name__
        for wrapper, original in wrapper_pairs()
        if original.__name__ in kvorum.__all__
    }
    assert public_wrappers
    assert public_wrappers <= set(kvorum.__all__)


# --- Arguments and results ---


def test_arguments_are_unwrapped_and_results_wrapped(door: BlockingDoor) -> None:
    key = door.cut_key(7, copies=2)
    assert isinstance(key, BlockingKey)
    assert not door.opened.is_set()
    assert not door.opened.wait(timeout=0.001)
    assert door.open(key) == 14
    assert door.opened.wait()
    assert door.width == 90
    assert list(door.keys(3)) == [0, 1, 2]


def test_callback_runs_in_calling_thread(door: BlockingDoor) -> None:
    seen: list[threading.Thread] = []

    def double(number: int) -> int:
        seen.append(threading.current_thread())
        return door.run_callback(lambda other: other + number)  # the callback can use the client

    async def half(number: int) -> int:
        return number // 2

    def fail(number: int) -> int:
        raise StopIteration(number)

    assert door.run_callback(double) == 42
    assert seen == [threading.current_thread()]
    assert door.run_callback(half) == 11
    with pytest.raises(RuntimeError, match="StopIteration"):
        door.run_callback(fail)


def test_blocking_call_on_loop_thread_raises(door: BlockingDoor) -> None:
    async def wait(number: int) -> int:
        return door.run_callback(lambda other: other)

    with pytest.raises(RuntimeError, match="would deadlock"):
        door.run_callback(wait)


# --- Threads ---


async def test_owner_is_current_thread_or_task(door: BlockingDoor) -> None:
    with ThreadPoolExecutor(4) as pool:
        owners = set(pool.map(lambda _: door.owner() is threading.current_thread(), range(100)))
    assert owners == {True}
    with door as same:
        assert same is door
        assert door._original.holder is threading.current_thread()
    assert door._original.holder is None

    assert Door().owner() is asyncio.current_task()


def test_blocking_lock_rejects_cancel_on_loss(client: Client) -> None:
    with pytest.raises(InvalidRequest, match="check the 'lost' attribute"):
        client.lock("nightly", cancel_on_loss=True)
    assert not client.lock("nightly").held


def interrupt_when_entered(door: BlockingDoor) -> threading.Thread:
    """Start a thread that sends SIGINT as soon as `door.wait` is entered."""
    main = threading.main_thread().ident
    assert main is not None

    def interrupt() -> None:
        BlockingEvent(door._original.entered, door._thread).wait()
        signal.pthread_kill(main, signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    return thread


@pytest.mark.usefixtures("interruptible")
def test_interrupt_cancels_call(door: BlockingDoor) -> None:
    thread = interrupt_when_entered(door)
    with pytest.raises(KeyboardInterrupt):
        door.wait()
    thread.join()
    assert not door._thread.calls, "no call may keep running in the background"
    assert door.width == 90


@pytest.mark.usefixtures("interruptible")
def test_interrupt_during_enter_exits_context(client: Client) -> None:
    class SlowDoor(Door):
        async def __aenter__(self) -> Self:
            try:
                await self.wait()
            except asyncio.CancelledError:  # canceled too late: entering still succeeds
                return await super().__aenter__()
            return self

    door = BlockingDoor(SlowDoor(), client._thread)
    thread = interrupt_when_entered(door)
    with pytest.raises(KeyboardInterrupt), door:
        raise AssertionError("entered after an interrupt")
    thread.join()
    assert door._original.entered.is_set()
    assert door._original.holder is None


def test_context_can_be_entered_without_with_statement(door: BlockingDoor) -> None:
    original = door._original
    with ExitStack() as stack:
        assert stack.enter_context(door) is door
        assert original.holder is not None
    assert original.holder is None
    assert door.__enter__() is door
    leave = door.__exit__
    assert original.holder is not None
    leave(None, None, None)
    assert original.holder is None


def test_close_fails_pending_calls_of_all_threads(client: Client, door: BlockingDoor) -> None:
    def wait() -> BaseException | None:
        with pytest.raises(ClientClosed) as caught:
            door.wait()
        return caught.value

    def get() -> BaseException | None:
        with pytest.raises(ClientClosed) as caught:
            client.get("key", timeout=60)
        return caught.value

    with ThreadPoolExecutor(4) as pool:
        waiting = [pool.submit(wait), pool.submit(get)]
        BlockingEvent(door._original.entered, door._thread).wait()
        closing = [pool.submit(client.close) for _ in range(2)]
        assert all(call.result(10) is None for call in closing)
        assert all(call.result(10) for call in waiting)
    client.close()
    with pytest.raises(ClientClosed):
        door.wait()
