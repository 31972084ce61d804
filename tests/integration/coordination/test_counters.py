"""Optimistic updates and counters on three real nodes, including a leader crash."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import get_args

import pytest

from kvorum import (
    AsyncClient,
    Client,
    Conflict,
    DeadlineExceeded,
    InvalidRequest,
    NotAnInteger,
    OutOfBounds,
    UnknownOutcome,
)
from kvorum._recipes.counter import CounterMode
from kvorum._recipes.optimistic import Change
from tests.kit.cluster import Cluster, running_cluster

MODES: tuple[CounterMode, ...] = get_args(CounterMode)


# --- Updates ---


async def test_update_returns_the_resulting_item(kv: AsyncClient) -> None:
    first = await kv.update("update", lambda old: repr(old))
    assert first == await kv.get("update")
    assert first is not None
    assert first.value == b"None"

    async def add(old: bytes | None) -> bytes:
        return (old or b"") + b"!"

    second = await kv.update("update", add)
    assert second == await kv.get("update")
    assert second is not None
    assert second.value == b"None!"
    assert await kv.update("update", lambda old: None) == second
    assert await kv.update("update/none", lambda old: None) is None
    assert await kv.get("update/none") is None


async def test_update_retries_after_a_conflict(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        seen: list[bytes | None] = []

        async def slow(old: bytes | None) -> bytes:
            seen.append(old)
            if len(seen) < 3:
                await other.put("contended", str(len(seen)))
            return (old or b"") + b"+"

        contended = kv.optimistic("contended")
        item = await contended.update(slow)
        assert item is not None
        assert (item.value, seen) == (b"2+", [None, b"1", b"2"])
        assert (contended.attempts, contended.conflicts) == (3, 2)

        async def always_conflicts(old: bytes | None) -> bytes:
            await other.increment("hopeless")
            return b"mine"

        with pytest.raises(Conflict, match="each of 2 attempts") as caught:
            await kv.update("hopeless", always_conflicts, attempts_max=2)
        assert caught.value.current == await kv.get("hopeless")
        # The outcome is unknown if the timeout expires while a write is in flight.
        with pytest.raises((DeadlineExceeded, UnknownOutcome)):
            await kv.update("hopeless", always_conflicts, timeout=0.3)
        with pytest.raises(InvalidRequest, match="at least 1"):
            kv.optimistic("hopeless", attempts_max=0)


async def test_update_propagates_errors_from_the_function(kv: AsyncClient) -> None:
    await kv.put("word", "hello")
    with pytest.raises(ValueError, match="hello"):
        await kv.update("word", lambda old: str(int(old or 0)))
    with pytest.raises(TypeError, match="must be str or bytes"):
        await kv.update("word", lambda old: 7)  # type: ignore[arg-type, return-value]

    async def wait(old: bytes | None) -> bytes:
        await asyncio.Event().wait()
        return b""

    waiting = asyncio.create_task(kv.update("word", wait))
    with pytest.raises(DeadlineExceeded):
        await asyncio.gather(*(kv.update("word", lambda old: "bye", timeout=0.1) for _ in range(3)))
    waiting.cancel()
    assert await kv.update("word", lambda old: "bye")


async def test_update_sees_an_earlier_write_of_the_same_clock_tick(
    kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    seats = kv.counter("refilled", mode="optimistic", minimum=0)
    await seats.set(0)
    loop = asyncio.get_running_loop()
    now = loop.time()

    async def refill(old: bytes | None) -> None:
        await seats.set(1)
        with monkeypatch.context() as patch:  # a coarse clock has not advanced since the read
            patch.setattr(loop, "time", lambda: now)
            additions.append(asyncio.create_task(seats.add(-1)))
            await asyncio.sleep(0)

    additions: list[asyncio.Task[int]] = []
    await kv.update("refilled", refill)
    assert await additions[0] == 0


def test_concurrent_updates_work_in_successive_loops(cluster: Cluster) -> None:
    kv = cluster.client()
    seats = kv.counter("sold out", mode="optimistic", minimum=0)
    errors: list[object] = []  # their tracebacks keep the state of the updates alive

    async def book() -> None:
        errors.extend(await asyncio.gather(seats.add(-1), seats.add(-1), return_exceptions=True))

    asyncio.run(book())
    asyncio.run(book())
    asyncio.run(kv.close())
    assert [type(error) for error in errors] == 4 * [OutOfBounds]


async def test_update_with_unknown_outcome_is_not_retried(tmp_path: Path) -> None:
    # In the shared cluster, the leadership may be about to return to the preferred leader.
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        calls: list[bytes | None] = []

        def stop_leader(old: bytes | None) -> bytes:
            calls.append(old)
            leader.signal(signal.SIGSTOP)
            return b"perhaps"

        change: Change = stop_leader
        async with AsyncClient(cluster.endpoints, sessions=False) as sessionless:
            await sessionless.put("unknown", "old")
            try:
                with pytest.raises(UnknownOutcome):
                    await sessionless.update("unknown", change, timeout=2)
            finally:
                leader.signal(signal.SIGCONT)
        assert calls == [b"old"]
        item = await kv.get("unknown")
        assert item is not None
        assert item.value in (b"old", b"perhaps")


# --- Counters ---


@pytest.mark.parametrize("mode", MODES)
async def test_counter_add_set_and_get(kv: AsyncClient, mode: CounterMode) -> None:
    counter = kv.counter(f"count/{mode}", mode=mode)
    assert await counter.get() == 0
    await counter.add()
    await counter.add(10)
    await counter.add(-4)
    assert await counter.get() == 7
    await counter.set(-2)
    await counter.add(1)
    assert await counter.get() == -1
    if mode != "striped":
        item = await kv.get(f"count/{mode}")
        assert item is not None
        assert item.value == b"-1"


@pytest.mark.parametrize("mode", MODES)
async def test_a_counter_stays_within_its_bounds(kv: AsyncClient, mode: CounterMode) -> None:
    if mode == "striped":
        with pytest.raises(InvalidRequest, match="does not support bounds"):
            kv.counter("seats", mode=mode, maximum=3)
        return
    seats = kv.counter(f"seats/{mode}", mode=mode, minimum=0, maximum=3)
    await seats.add(3)
    for attempt in (seats.add(1), seats.add(-4), seats.set(4)):
        with pytest.raises(OutOfBounds, match=r"the (minimum is 0|maximum is 3)"):
            await attempt
    assert await seats.get() == 3
    everything = kv.counter(f"everything/{mode}", mode=mode)
    await everything.set((1 << 63) - 1)
    with pytest.raises(OutOfBounds):
        await everything.add()


async def test_counter_rejects_non_integer_values_and_unknown_modes(kv: AsyncClient) -> None:
    await kv.put("no number", "07")
    for mode in MODES:
        if mode != "striped":
            with pytest.raises(NotAnInteger):
                await kv.counter("no number", mode=mode).add()
    with pytest.raises(NotAnInteger):
        await kv.counter("no number").get()
    with pytest.raises(InvalidRequest, match="must be one of"):
        kv.counter("no number", mode="magic")  # type: ignore[arg-type]


def test_counter_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv, ThreadPoolExecutor(8) as pool:
        counter = kv.counter("threads", mode="optimistic")
        list(pool.map(lambda _: counter.add(), range(40)))
        assert counter.get() == 40
        seen = kv.optimistic("threads")
        item = seen.update(lambda old: str(int(old or 0) + int(kv.get("threads").value)))  # type: ignore[union-attr]
        assert item is not None
        assert (item.value, seen.attempts) == (b"80", 1)


async def test_nothing_is_lost_or_counted_twice_when_the_leader_dies(tmp_path: Path) -> None:
    """An acknowledged addition counts exactly once, and one with an unknown outcome at most once.

    Sessions make unknown outcomes rare.
    """
    additions = {"atomic": 100, "optimistic": 3, "pessimistic": 2, "striped": 100}

    async def add(kv: AsyncClient, mode: CounterMode) -> None:
        counter = kv.counter(mode, mode=mode)
        for _ in range(additions[mode]):
            await counter.add(timeout=60)

    async with running_cluster(tmp_path) as cluster:
        clients = [cluster.client() for _ in range(3)]
        adding = [
            asyncio.create_task(add(kv, mode)) for kv in clients for mode in MODES for _ in range(4)
        ]
        leader = await cluster.leader()
        leader.kill()
        await asyncio.gather(*adding)
        leader.start()
        for mode in MODES:
            assert await clients[0].counter(mode, mode=mode).get() == 12 * additions[mode]
        for kv in clients:
            await kv.close()


async def test_counter_that_becomes_striped_keeps_its_value(kv):
    atomic, striped = kv.counter("orders"), kv.counter("orders", mode="striped")
    await atomic.set(100)
    await striped.add()
    assert await striped.get() == 101
    await atomic.add()  # a process that still has the old mode
    assert await striped.get() == 102
    await striped.set(5)
    assert await striped.get() == 5
