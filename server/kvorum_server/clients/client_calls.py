"""What clients can call for their data: KV.Session, KV.Watch, KV.Execute.

A frame that is not ours ends its stream with INVALID_ARGUMENT and one line that says why; other
streams do not notice. What is raised where a client has gone is the end of a stream and nothing
more; any other exception is a bug and stops the node.
"""

from collections.abc import Callable
from typing import Any, NoReturn

import grpc

from kvorum_server.clients.client_streams import BadFrame, ClientStream, TooManyStreams
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.events import Reply
from kvorum_server.transport.call_guard import status_of
from kvorum_server.transport.context import STREAM_ERRORS, ServicerContext
from kvorum_server.transport.stream_tasks import Wakeup, drive


class ClientCalls:
    """Runs on the node's event loop."""

    def __init__(
        self, sessions: RequestStreams, watches: WatchStreams, fail: Callable[[BaseException], None]
    ) -> None:
        self._sessions = sessions
        self._watches = watches
        self._fail = fail

    async def session(self, _: object, context: ServicerContext) -> None:
        """Handler of ``KV.Session``: a stream of requests and their answers."""
        stream = self._sessions.open(context.caller)
        await self._serve(stream, context)
        if stream.is_cut_off:
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "the client does not take its replies; read faster or ask for less",
            )

    async def watch(self, _: object, context: ServicerContext) -> None:
        """Handler of ``KV.Watch``: a stream for all watches of a client."""
        await self._serve(self._watches.open(context.caller), context)

    async def _serve(self, stream: ClientStream[Any], context: ServicerContext) -> None:
        for error in await drive(stream, context, lambda _: stream.end()):
            if isinstance(error, BadFrame | TooManyStreams):
                await _refuse(error, context)
            if not isinstance(error, STREAM_ERRORS):
                self._fail(error)
        if stream.dismissal is not None:
            await context.abort(status_of(stream.dismissal), stream.dismissal.message)

    async def execute(self, request: bytes, context: ServicerContext) -> bytes:
        """Handler of ``KV.Execute``: one frame in, one frame with all its answers out."""
        stream = self._sessions.open(context.caller)
        try:
            wakeup = Wakeup(stream)
            stream.receive(request)
            replies: list[Reply] = []
            missing, size = stream.requests, 0
            while missing and size <= stream.bytes_max and await wakeup.is_due():
                size += stream.waiting_bytes
                gathered = stream.take()
                stream.written()
                replies += gathered
                missing -= sum(len(reply.ids) for reply in gathered)
            if missing and stream.dismissal is not None:
                await context.abort(grpc.StatusCode.UNAVAILABLE, stream.dismissal.message)
            if missing or size > stream.bytes_max:
                await context.abort(
                    grpc.StatusCode.RESOURCE_EXHAUSTED, "the answer is too large; ask for less"
                )
            return stream.frame(replies)
        except (BadFrame, TooManyStreams) as error:
            return await _refuse(error, context)
        finally:
            stream.end()


async def _refuse(error: BadFrame | TooManyStreams, context: ServicerContext) -> NoReturn:
    is_full = isinstance(error, TooManyStreams)
    code = grpc.StatusCode.RESOURCE_EXHAUSTED if is_full else grpc.StatusCode.INVALID_ARGUMENT
    await context.abort(code, str(error))
