"""Watches and views on real nodes: no event is lost or duplicated when the serving node fails.

Writers record the revision of every write, which gives the exact events that a watch must deliver.
"""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvorum import AsyncClient, Compacted, Event, Unavailable, Watch
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import READER_BYTES_MAX, SHARED_BYTES
from tests.kit.cluster import Cluster, NodeProcess, eventually, free_ports, running_cluster

pytestmark = pytest.mark.timeout(180)

Written = list[tuple[int, bytes, bytes]]
"""Revision, key and value of writes."""


class Writers:
    """Writes to a few keys until stopped, and records every write."""

    def __init__(self, kv: AsyncClient, prefix: str) -> None:
        self._kv = kv
        self._prefix = prefix
        self._stop = asyncio.Event()
        self.written: Written = []

    async def _write(self, number: int) -> None:
        key = f"{self._prefix}{number}"
        count = 0
        while not self._stop.is_set():
            count += 1
            done = await self._kv.put(key, str(count))
            self.written.append((done.revision, key.encode(), str(count).encode()))

    @contextlib.asynccontextmanager
    async def working(self, count: int = 8) -> AsyncIterator[None]:
        """Run `count` writers for the duration of the block."""
        async with asyncio.TaskGroup() as group:
            for number in range(count):
                group.create_task(self._write(number))
            try:
                yield
            finally:
                self._stop.set()

    async def wait_for_writes(self, count: int) -> None:
        """Wait until `count` additional writes have completed."""
        target = len(self.written) + count

        async def done() -> bool:
            return len(self.written) >= target

        await eventually(done, f"{count} more writes succeed")


async def read(watch: Watch, count: int) -> list[Event]:
    """Return the next `count` events."""
    return [await anext(watch) for _ in range(count)]


def as_writes(events: list[Event]) -> Written:
    """Return the revision, key and value of each event."""
    return [(event.revision, event.key, event.value) for event in events]


def server_of(cluster: Cluster, watch: Watch) -> NodeProcess | None:
    """Return the node that serves `watch`, or None."""
    reader = watch._reader
    assert isinstance(reader, Reader)
    carrier = reader.feeds[0].carrier
    return next(
        (node for node in cluster.nodes if carrier and node.address == carrier.link.address), None
    )


async def serving(cluster: Cluster, watch: Watch) -> NodeProcess:
    """Wait until a node serves `watch`, and return that node."""

    async def is_served() -> bool:
        return server_of(cluster, watch) is not None

    await eventually(is_served, "a node serves the watch")
    node = server_of(cluster, watch)
    assert node is not None
    return node


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.rotated(after=1)
async def test_watch_delivers_each_event_once_when_nodes_fail(
    tmp_path: Path, signal_number: signal.Signals
) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        writers = Writers(kv, "load/")
        async with kv.watch(prefix="load/") as watch:
            events: list[Event] = []

            async def follow() -> None:
                async for event in watch:
                    events.append(event)

            following = asyncio.create_task(follow())
            async with writers.working():
                for _ in range(3):
                    await writers.wait_for_writes(300)
                    victim = await serving(cluster, watch)
                    victim.signal(signal_number)
                    await writers.wait_for_writes(300)

                    async def has_moved(victim: NodeProcess = victim) -> bool:
                        return server_of(cluster, watch) not in (None, victim)

                    await eventually(has_moved, "another node serves the watch")
                    if signal_number is signal.SIGKILL:
                        victim.wait()
                        victim.start()
                    else:
                        victim.signal(signal.SIGCONT)

            async def has_all() -> bool:
                return len(events) >= len(writers.written)

            await eventually(has_all, "all events are delivered")
            following.cancel()
        assert as_writes(events) == sorted(writers.written)


async def test_a_watch_survives_the_restart_of_all_nodes(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        cluster.client() as kv,
        kv.watch("k", previous=True) as watch,
    ):
        first = await kv.put("k", "1")
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        second = await kv.put("k", "2")
        third = await kv.delete("k")
        events = await read(watch, 3)
        assert [event.revision for event in events] == [
            first.revision,
            second.revision,
            third.revision,
        ]
        assert [event.kind for event in events] == ["put", "put", "delete"]
        assert [event.previous and event.previous.value for event in events] == [
            None,
            b"1",
            b"2",
        ]


async def test_compaction_fails_old_watches_but_not_idle_ones(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        cluster.client() as kv,
        kv.watch("idle") as idle,
        kv.view(prefix="x") as view,
    ):
        begin = idle.places
        await asyncio.gather(*(kv.put(f"x{number}", "v") for number in range(100)))
        await view.wait_for()
        assert len(view) == 100
        await idle.request_progress()
        newest = idle.places[1] - 1
        assert newest > begin[1] + 50
        await kv.compact(newest)
        after = await kv.put("x0", "after the compaction, on the node that serves us, too")
        await view.wait_for(after.revision)
        with pytest.raises(Compacted) as caught:
            await anext(kv.watch("idle", from_revision=begin))
        assert caught.value.oldest_revision == newest + 1
        (await serving(cluster, idle)).kill()
        done = await kv.put("idle", "1")
        assert (await anext(idle)).revision == done.revision
        assert view.reloads == 0


async def test_one_client_runs_a_thousand_watches(kv: AsyncClient) -> None:
    names = [f"many/{number}" for number in range(1000)]
    begin = (await kv.put("begin", "")).revision + 1
    watches = [kv.watch(name, from_revision=begin) for name in names]
    waiting = asyncio.gather(*(anext(watch) for watch in watches))

    async def are_spread() -> bool:
        streams = kv._caller.connections.watches._streams.values()
        return [len(stream.feeds) >= 300 for stream in streams] == [True] * 3

    await eventually(are_spread, "every node serves part of the watch")
    results = await kv.put_many({name: name for name in names})
    events = await waiting
    assert [event.key.decode() for event in events] == names
    assert [event.revision for event in events] == [
        results[name.encode()].revision for name in names
    ]


async def test_slow_reader_does_not_block_other_watches(cluster: Cluster, kv: AsyncClient) -> None:
    value = "v" * 100_000
    count = (SHARED_BYTES + 5 * READER_BYTES_MAX) // len(value)
    async with kv.watch("big") as slow, kv.watch("big") as fast:
        assert await serving(cluster, slow) is await serving(cluster, fast)
        revisions = []
        for _ in range(count):
            revisions.append((await kv.put("big", value)).revision)
            assert (await anext(fast)).revision == revisions[-1]
        reader = slow._reader
        assert reader is not None
        assert reader.is_slow
        assert reader.size_bytes < SHARED_BYTES + READER_BYTES_MAX
        assert [event.revision for event in await read(slow, count)] == revisions


async def test_one_watch_covers_several_partitions(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path, options=("--partitions", "4")) as cluster,
        cluster.client() as kv,
    ):
        names = {f"p/{number}": str(number) for number in range(100)}
        await kv.put_many(names)
        async with kv.watch(prefix="p/") as watch:
            present = {event.key.decode(): event.value.decode() async for event in watch.present()}
            assert present == names
            await kv.put_many(dict.fromkeys(names, "new"))
            events = await read(watch, 100)
            assert {event.key.decode() for event in events} == set(names)
            places = watch.places
        assert len(places) == 4
        async with (
            kv.view(prefix="p/") as view,
            kv.watch(prefix="p/", from_revision=places) as resumed,
        ):
            await kv.delete("p/7")
            await view.wait_for()
            assert len(view) == 99
            while (event := await anext(resumed)).kind == "put":
                assert event.value == b"new", "repeats at most the last revision of a partition"
            assert event.key == b"p/7"


@pytest.mark.parametrize("from_revision", [0, 1])
async def test_watch_polled_without_waiting_starts(tmp_path: Path, from_revision: int) -> None:
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        watch = kv.watch("k", from_revision=from_revision)

        async def has_event() -> bool:
            event = await watch.next(timeout=0)
            await kv.put("k", "v")
            return event is not None

        await eventually(has_event, "a poll returns an event")


@pytest.mark.parametrize("from_revision", [0, 1])
async def test_polled_watch_reports_an_unreachable_cluster(from_revision: int) -> None:
    async with AsyncClient(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.5) as kv:
        watch = kv.watch("k", from_revision=from_revision)

        async def poll() -> bool:
            return await watch.next(timeout=0.1) is not None

        with pytest.raises(Unavailable):
            await eventually(poll, "a poll raises an error")
