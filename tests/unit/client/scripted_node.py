"""A minimal node on a real socket, whose responses the test scripts."""

import asyncio
import contextlib

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientFrame, Replies, ServerFrame
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.transport.context import ServicerContext
from tests.unit.client.dispatcher_setup import GROUP, SESSION, Setup, done
from tests.unit.server.transport.listener_setup import listening


class Node:
    """A node that sends a hello, opens sessions, and responds to other requests with `result`."""

    def __init__(self) -> None:
        self.result: wire.Result | None = done()
        self.frames: list[ClientFrame] = []
        self.streams = 0
        self.cluster = b"c"
        self.first: bytes | None = None
        self.cut = asyncio.Event()

    async def session(self, context: ServicerContext) -> None:
        """Serve one client stream until the client closes it or the test sets `cut`."""
        self.streams += 1
        reading = asyncio.ensure_future(self._read(context))
        cutting = asyncio.ensure_future(self.cut.wait())
        await asyncio.wait((reading, cutting), return_when=asyncio.FIRST_COMPLETED)
        reading.cancel()
        cutting.cancel()
        with contextlib.suppress(StreamBroken, asyncio.CancelledError):
            await reading
        self.cut.clear()

    async def _read(self, context: ServicerContext) -> None:
        assert isinstance(await context.read(), bytes)
        setup = Setup(leader="")
        hello = ServerFrame(hello=setup.hello(self.cluster))
        hello.hello.ClearField("addresses")
        await context.write(self.first if self.first is not None else hello.SerializeToString())
        while isinstance(data := await context.read(), bytes):
            frame = ClientFrame.FromString(data)
            self.frames.append(frame)
            await context.write(self._answers(frame).SerializeToString())

    def _answers(self, frame: ClientFrame) -> ServerFrame:
        replies = Replies(group=GROUP)
        for proposal in frame.proposals:
            batch = wire.CommandBatch.FromString(proposal.commands)
            for number, submission in zip(proposal.ids, batch.submissions, strict=True):
                command = submission.WhichOneof("command")
                if command == "session_open":
                    result: wire.Result | None = SESSION
                elif command == "session_close":
                    result = wire.Result(session_close=wire.SessionCloseResult())
                else:
                    result = self.result
                if result is not None:
                    replies.ids.append(number)
                    replies.results.append(result)
        for inquiry in frame.inquiries:
            for number in inquiry.ids if self.result is not None else ():
                replies.ids.append(number)
                replies.results.append(wire.Result(get=wire.GetResult(revision=1)))
        return ServerFrame(replies=[replies])


def serving(node: Node) -> contextlib.AbstractAsyncContextManager[str]:
    """Serve `node` on a free port; the context manager yields its address."""
    return listening({"KV/Session": node.session})
