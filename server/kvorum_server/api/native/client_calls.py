"""Handlers of the data calls KV.Session, KV.Watch and KV.Execute.

An invalid frame ends only its own stream, with INVALID_ARGUMENT and a one-line reason. An exceeded
limit ends the stream with RESOURCE_EXHAUSTED, and a client disconnect ends it silently. Any other
exception on a session or watch stream is a bug and stops the node.
"""

from collections.abc import Callable
from typing import Any, NoReturn

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native.client_streams import BadFrame, ClientStream, TooManyStreams
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.events import Reply
from kvorum_server.transport.call_guard import status_of
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.rejections import Limit, Rejections
from kvorum_server.transport.status import Status
from kvorum_server.transport.stream_tasks import drive
from kvorum_server.transport.wakeup import Wakeup


class ClientCalls:
    def __init__(
        self,
        sessions: RequestStreams,
        watches: WatchStreams,
        fail: Callable[[BaseException], None],
        rejections: Rejections | None = None,
    ) -> None:
        self._rejections = rejections or Rejections()
        self._sessions = sessions
        self._watches = watches
        self._fail = fail

    async def session(self, context: ServicerContext) -> None:
        stream = self._sessions.open(context.caller)
        await self._serve(stream, context)
        if stream.is_cut_off:
            await context.abort(
                Status.RESOURCE_EXHAUSTED,
                "the client is not reading its replies; read faster or request less",
            )

    async def watch(self, context: ServicerContext) -> None:
        """Handle ``KV.Watch``, the stream that carries all watches of a client."""
        await self._serve(self._watches.open(context.caller), context)

    async def _serve(self, stream: ClientStream[Any], context: ServicerContext) -> None:
        # `drive` serves the stream until it ends, and returns the errors that ended it.
        for error in await drive(stream, context, lambda _: stream.end()):
            if isinstance(error, BadFrame | TooManyStreams):
                await self._reject(error, context)
            if not isinstance(error, StreamBroken):
                self._fail(error)
        if stream.auth_error is not None:
            await context.abort(status_of(stream.auth_error), stream.auth_error.message)

    async def execute(self, request: bytes, context: ServicerContext) -> bytes:
        """Handle ``KV.Execute``: return one frame with all replies to one request frame."""
        stream = self._sessions.open(context.caller)
        try:
            wakeup = Wakeup(stream)
            stream.receive(request)
            replies: list[Reply] = []
            missing = stream.requests
            size = 0
            while missing and size <= stream.bytes_max and await wakeup.is_due():
                size += stream.waiting_bytes
                gathered = stream.take()
                stream.written()
                replies += gathered
                missing -= sum(len(reply.ids) for reply in gathered)
            if missing and stream.auth_error is not None:
                await context.abort(Status.UNAVAILABLE, stream.auth_error.message)
            if missing or size > stream.bytes_max:
                await context.abort(
                    Status.RESOURCE_EXHAUSTED,
                    "the response is too large; request less data",
                )
            return stream.frame(replies)
        except (BadFrame, TooManyStreams) as error:
            return await self._reject(error, context)
        finally:
            stream.end()

    async def _reject(self, error: BadFrame | TooManyStreams, context: ServicerContext) -> NoReturn:
        code = Status.INVALID_ARGUMENT
        if isinstance(error, TooManyStreams):
            self._rejections.add(Limit.CLIENT_STREAMS)
            code = Status.RESOURCE_EXHAUSTED
        await context.abort(code, str(error))
