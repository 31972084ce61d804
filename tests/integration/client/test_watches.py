"""Watches over raw gRPC on real nodes, including failover from one follower to another."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import grpc.aio

from kvorum_proto.kv_pb2 import ClientHello, WatchCreate, WatchedFrame, WatchEvent, WatchFrame
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, running_cluster

WATCH = "/kvorum.v1.KV/Watch"
GROUP = 1
WATCHES = 10_000


class Stream:
    """A watch stream. ``received`` holds the events received so far for each watch."""

    def __init__(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        self._call = call
        self.received: dict[int, list[WatchEvent]] = {}
        self.revision = 0
        """The revision up to which all watches have received every event."""

    async def send(self, *created: WatchCreate, progress: Sequence[int] = ()) -> None:
        """Send a frame that creates watches or requests progress notifications."""
        hello = ClientHello(wire_version=1)
        frame = WatchFrame(hello=hello, created=created, progress=progress)
        await self._call.write(frame.SerializeToString())

    async def listen(self) -> bool:
        """Process the next frame. Return False if the stream has ended."""
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            data = await self._call.read()
        if not isinstance(data, bytes):
            return False
        frame = WatchedFrame.FromString(data)
        assert not frame.ended
        for events in frame.events:
            self.received.setdefault(events.watch, []).extend(events.events)
        for mark in frame.progress:
            self.revision = mark.revision
        return True


@contextlib.asynccontextmanager
async def watching(node: NodeProcess, *created: WatchCreate) -> AsyncIterator[Stream]:
    """Open a stream with the `created` watches, and yield it once it is established."""
    async with grpc.aio.insecure_channel(node.address) as channel:
        stream = Stream(channel.stream_stream(WATCH, None, None)(None))
        await stream.send(*created)
        while not stream.revision:
            assert await stream.listen()
        yield stream


async def test_watch_resumes_on_another_node_after_a_crash(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as client:
        leader = await cluster.leader()
        first, second = (node for node in cluster.nodes if node is not leader)
        seen: list[WatchEvent] = []
        revision = (await client.put("k", "0")).revision
        created = WatchCreate(watch=1, group=GROUP, key=b"k", from_revision=revision)
        async with watching(first, created) as stream:
            for number in range(1, 50):
                await client.put("k", str(number))
            while len(stream.received.get(1, ())) < 20:
                assert await stream.listen()
            seen += stream.received[1][:20]
            first.kill()
        created.from_revision = seen[-1].item.mod_revision + 1
        async with watching(second, created) as stream:
            await client.put("k", "50")
            while len(stream.received.get(1, ())) < 31:
                assert await stream.listen()
            seen += stream.received[1]
        assert [event.item.value for event in seen] == [b"%d" % number for number in range(51)]


async def test_stalled_reader_misses_no_events(tmp_path: Path) -> None:
    """The client receives all 20 MB, although the node may buffer only 200 kB for it."""

    options = (
        *("--client-outbox-bytes-max", "200000", "--turn-reply-bytes-max", "1000"),
        *("--request-bytes-max", "60000", "--scan-page-bytes-max", "1000"),
    )
    async with (
        running_cluster(tmp_path, 1, options=options) as cluster,
        cluster.client() as client,
    ):
        (node,) = cluster.nodes
        async with watching(node, WatchCreate(watch=1, group=GROUP, key=b"k")) as stream:
            for number in range(400):
                await client.put("k", b"%d " % number + b"v" * 50_000)
            while len(stream.received.get(1, ())) < 400:
                assert await stream.listen()
            received = [int(event.item.value.split()[0]) for event in stream.received[1]]
            assert received == list(range(400))


async def test_one_node_serves_ten_thousand_watches(tmp_path: Path) -> None:
    """Each single-key watch receives only its own key, and the range watch receives all keys."""

    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as client:
        (node,) = cluster.nodes
        created = [
            WatchCreate(watch=number, group=GROUP, key=b"k%d" % number)
            for number in range(1, WATCHES)
        ]
        created.append(WatchCreate(watch=WATCHES, group=GROUP, key=b"k", range_end=b"l"))
        async with watching(node, *created) as stream:
            for number in range(1, 201):
                await client.put(f"k{number}", "own")
            revision = (await client.put("k", "all")).revision
            await stream.send(progress=[GROUP])
            while stream.revision < revision:
                assert await stream.listen()
            assert {watch for watch, events in stream.received.items() if len(events) == 1} == set(
                range(1, 201)
            )
            assert len(stream.received[WATCHES]) == 201
