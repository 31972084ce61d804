"""Fixtures for testing a node's client-facing handlers, with the test acting as the client."""

import asyncio
from collections.abc import Callable
from typing import NoReturn

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    ClientHello,
    Partition,
    PartitionTable,
    Proposal,
    ServerFrame,
    ServerHello,
)
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native.client_calls import ClientCalls
from kvorum_server.api.native.client_streams import WIRE_VERSION, ClientStreams
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Event,
    Proposed,
    Queried,
    Reply,
)
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from tests.kit.access import open_access
from tests.unit.server.multigroup.manager_setup import encoded

CLUSTER = b"c" * 16
HELLO = ServerHello(
    level=FEATURE_LEVEL,
    wire_version=WIRE_VERSION,
    cluster_id=CLUSTER,
    member=11,
    table=PartitionTable(version=4, partitions=[Partition(group=1)]),
)
OK = wire.Result(put=wire.PutResult(revision=2)).SerializeToString()


class Aborted(Exception):
    """A substitute for the exception that gRPC raises when a handler aborts."""

    def __init__(self, code: Status, details: str) -> None:
        super().__init__(details)
        self.code = code


class Context:
    """A stream whose client sends `frames`, then disconnects if `leaves` or else stays idle."""

    caller = RemoteCaller("10.0.0.7:52114")

    def __init__(self, *frames: bytes, leaves: bool = True) -> None:
        self.written: list[bytes] = []
        self.takes_replies = asyncio.Event()
        self.takes_replies.set()
        self.fails_to_write = False
        self._frames = list(frames)
        self._disconnects = leaves

    def send(self, frame: bytes) -> None:
        """Queue another frame from the client."""
        self._frames.append(frame)

    async def read(self) -> object:
        await asyncio.sleep(0)
        while not self._frames and not self._disconnects:
            await asyncio.sleep(0)
        return self._frames.pop(0) if self._frames else None

    async def write(self, frame: bytes, /) -> None:
        if self.fails_to_write:
            raise StreamBroken("the stream is closed")
        await self.takes_replies.wait()
        self.written.append(frame)

    async def abort(self, code: Status, details: str, /) -> NoReturn:
        raise Aborted(code, details)

    def frames(self) -> list[ServerFrame]:
        return list(map(ServerFrame.FromString, self.written))


class Node:
    """A node's client-facing handlers, which record events and reply to requests immediately."""

    def __init__(self, config: Config | None = None) -> None:
        self.events: list[Event] = []
        self.failures: list[BaseException] = []
        self.is_flooded = False
        self.hello = HELLO
        self.answer: Callable[[Event], Reply | None] = default_reply
        streams = ClientStreams(
            config=config or Config(),
            post=self.post,
            hello=lambda: self.hello,
            access=open_access(),
        )
        self.sessions = RequestStreams(streams, lambda: self.is_flooded, lambda: 0.0)
        self.watches = WatchStreams(streams)
        self.calls = ClientCalls(self.sessions, self.watches, self.failures.append)

    def post(self, event: Event) -> None:
        self.events.append(event)
        reply = self.answer(event)
        if reply is not None:
            asyncio.get_running_loop().call_soon(self.sessions.deliver, (reply,))


def default_reply(event: Event) -> Reply | None:
    if isinstance(event, Proposed | Queried):
        results = [OK] * len(event.ids)
        return Reply(event.connection, event.group, list(event.ids), results, 3, 100, 2)
    return None


def frame(*submissions: wire.Submission, hello: bool = True, **hello_fields: object) -> bytes:
    """Return a frame with commands for group 1 and request IDs starting at 1."""
    ids = range(1, len(submissions) + 1)
    proposals = [Proposal(group=1, ids=ids, commands=encoded(*submissions))] if submissions else []
    fields = {"wire_version": WIRE_VERSION, **hello_fields}
    return ClientFrame(
        hello=ClientHello(**fields) if hello else None,  # type: ignore[arg-type]
        proposals=proposals,
    ).SerializeToString()


async def run_session(node: Node, context: Context) -> None:
    """Run a session for a fixed number of loop iterations, then cancel it."""
    task = asyncio.create_task(node.calls.session(checked(context)))
    for _ in range(50):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        await task


def checked(context: ServicerContext) -> ServicerContext:
    return context


async def execute(node: Node, request: bytes) -> ServerFrame:
    return ServerFrame.FromString(await node.calls.execute(request, checked(Context())))
