"""A cluster behind TCP forwarders that can drop selected connections."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

from kvorum_proto.peer_pb2 import PeerHello
from tests.kit.cluster import (
    Cluster,
    loopback,
)


async def tags_by_node(cluster: Cluster) -> list[bytes]:
    """Return a hash tag for each node, in a cluster where each partition has one replica."""
    async with cluster.client() as kv:
        tags = [b"{%d}" % number for number in range(20)]
        by_address = {(await kv.partition_of(tag)).replicas[0]: tag for tag in tags}
    return [by_address[node.address] for node in cluster.nodes]


class Network:
    """TCP forwarders in front of the nodes, which drop the connections that ``blocks`` selects.

    ``blocks`` receives the name of the destination and the first bytes of the connection.
    """

    def __init__(self) -> None:
        self._blocks: Callable[[str, bytes], bool] = lambda name, head: False
        self._open: dict[asyncio.StreamWriter, tuple[str, bytearray]] = {}
        self.tasks: set[asyncio.Task[Any]] = set()

    def block(self, blocks: Callable[[str, bytes], bool]) -> None:
        self._blocks = blocks
        for writer, (name, head) in self._open.items():
            if blocks(name, bytes(head)):
                writer.transport.abort()

    async def forward(
        self, name: str, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.tasks.add(task)
        head = bytearray()
        self._open[writer] = name, head

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    if source is reader:
                        head.extend(data[: 200 - len(head)])
                    if self._blocks(name, bytes(head)):
                        return
                    sink.write(data)

        with contextlib.closing(writer), contextlib.suppress(OSError):
            node_reader, node_writer = await asyncio.open_connection(*address.split(":"))
            await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))
        del self._open[writer]
        self.tasks.discard(task)


@contextlib.asynccontextmanager
async def cluster_behind(network: Network, directory: Path) -> AsyncIterator[dict[str, str]]:
    """Run three nodes behind `network`, and yield the addresses that bypass it, by node name."""
    options = ["--watch-silence-ms-max", "500", "--watch-progress-interval-ms", "100"]
    cluster = Cluster(directory, options=options)
    direct = {
        node.name: location.address
        for node, location in zip(cluster.nodes, loopback(3), strict=True)
    }
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end)
        for node in cluster.nodes:
            forward = partial(network.forward, node.name, direct[node.name])
            stack.callback((await asyncio.start_server(forward, *node.address.split(":"))).close)
            node.start("--listen", direct[node.name], "--advertise", node.address)
        await cluster.ready()
        yield direct
    await asyncio.gather(*network.tasks)


def is_peer_stream_of_n3(destination: str, head: bytes) -> bool:
    is_from_n3 = PeerHello(name="n3").SerializeToString() in head
    return b"Peer/Exchange" in head and (destination == "n3" or is_from_n3)
