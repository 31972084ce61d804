"""A minimal fake node for watch and view tests, whose streams are in-memory queues.

It responds to every query, sends the events that the test provides, and tracks active watches.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from kvorum._client import AsyncClient
from kvorum._io.environment import Environment
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    Partition,
    PartitionTable,
    Replies,
    ServerFrame,
    ServerHello,
    WatchedFrame,
    WatchEnd,
    WatchEvent,
    WatchEvents,
    WatchFrame,
    WatchProgress,
)
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.stream import StreamBroken

GROUPS = (1, 2)
REVISION = 10
"""The initial revision of each group."""


class QueueStream:
    """A stream to the node."""

    def __init__(self, node: Node, method: str) -> None:
        self._node = node
        self._method = method
        self.to_client: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.hello_sent = False

    async def write(self, frame: bytes) -> None:
        """Deliver a frame to the node, which handles it immediately."""
        if not self.hello_sent:
            if self._node.login_error:
                raise StreamBroken(self._node.login_error, "UNAUTHENTICATED")
            self.hello_sent = True
            self.to_client.put_nowait(ServerFrame(hello=self._node.hello).SerializeToString())
        elif self._method == "KV/Watch":
            self._node.watched(self, WatchFrame.FromString(frame))
        else:
            self._node.progress_requests += 1
            if not self._node.is_silent:
                self.to_client.put_nowait(self._node.answer(ClientFrame.FromString(frame)))

    async def read(self) -> bytes:
        """Return the next frame from the node."""
        frame = await self.to_client.get()
        if frame is None:
            raise StreamBroken("connection reset")
        return frame

    async def close(self) -> None:
        """Do nothing: there are no resources to release."""


class Node:
    """A node that responds to every query with the same items and tracks active watches."""

    def __init__(self, partitions: int = 1) -> None:
        step = (1 << 64) // partitions
        self.hello = ServerHello(
            level=FEATURE_LEVEL,
            cluster_id=b"c",
            table=PartitionTable(
                version=1,
                partitions=[
                    Partition(
                        group=group, token_first=step * index, token_last=step * (index + 1) - 1
                    )
                    for index, group in enumerate(GROUPS[:partitions])
                ],
            ),
        )
        self.revision = REVISION
        self.items: list[wire.Item] = []
        self.progress_requests = 0
        self.is_silent = False
        """If true, queries get no response."""
        self.login_error = ""
        """If set, new streams are rejected as unauthenticated."""
        self.is_locked = False
        """If true, every query fails because a transaction holds a lock."""
        self.watches: dict[int, QueueStream] = {}
        self.groups: dict[int, int] = {}
        self.start_revisions: list[int] = []

    def connect(self, address: str, method: str) -> QueueStream:
        """Return an in-memory stream instead of a network connection."""
        return QueueStream(self, method)

    def answer(self, frame: ClientFrame) -> bytes:
        """Return a frame that responds to every query in `frame` with `items`."""
        page = wire.RangeResult(revision=self.revision, items=self.items)
        result = wire.Result(range=page)
        if self.is_locked:
            result = wire.Result(error=wire.Error(code=wire.LOCKED, message="locked", log_time=1))
        return ServerFrame(
            replies=[
                Replies(group=one.group, ids=one.ids, results=[result] * len(one.ids))
                for one in frame.inquiries
            ]
        ).SerializeToString()

    def watched(self, stream: QueueStream, frame: WatchFrame) -> None:
        """Handle watch creations, cancellations and progress requests."""
        for create in frame.created:
            self.watches[create.watch] = stream
            self.groups[create.watch] = create.group
            self.start_revisions.append(create.from_revision)
        for number in frame.cancelled:
            self.watches.pop(number, None)
        for group in frame.progress:
            progress = WatchProgress(
                group=group, revision=self.revision, newest_watch=len(self.start_revisions)
            )
            stream.to_client.put_nowait(WatchedFrame(progress=[progress]).SerializeToString())

    def send_events(self, *events: WatchEvent, group: int = 1) -> None:
        """Send `events` to all watches of `group`."""
        self.revision = max(one.item.mod_revision for one in events)
        for number, stream in self.watches.items():
            if self.groups[number] == group:
                batch = WatchEvents(watch=number, events=events)
                stream.to_client.put_nowait(WatchedFrame(events=[batch]).SerializeToString())

    def end(self, error: wire.Error) -> None:
        """End all watches with `error`."""
        for number, stream in self.watches.items():
            frame = WatchedFrame(ended=[WatchEnd(watch=number, error=error)])
            stream.to_client.put_nowait(frame.SerializeToString())


async def until(condition: Callable[[], object]) -> None:
    """Run the event loop until `condition` is true or the test times out."""
    while not condition():
        await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def node_and_client(*, partitions: int = 1) -> AsyncIterator[tuple[Node, AsyncClient]]:
    """Yield a fake node and a client that connects to it."""
    node = Node(partitions)

    class QueueClient(AsyncClient):
        _environment = Environment(connect=node.connect)

    async with QueueClient("n1:7400") as kv:
        yield node, kv
