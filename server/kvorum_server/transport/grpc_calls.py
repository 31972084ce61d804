"""Calls by gRPC: who makes them, and that they have come through the port of this node."""

import inspect
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NoReturn

import grpc
import grpc.aio

from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error, ErrorCode
from kvorum_server.transport.call_guard import Refuse, status_of
from kvorum_server.transport.connection import Connection
from kvorum_server.transport.remote_caller import RemoteCaller

SERVICE = "kvorum.v1."
"""How our own services begin; their handlers know who calls."""
BEARER = "Bearer "
ERROR_KEY = "kvorum-error"
"""Metadata for programs: where it is, nothing was done, or the code says what may have been."""

AnyContext = Any
"""``grpc.aio.ServicerContext``, of which each handler has another kind."""


class GrpcCall:
    """A call as our handlers see it; the same as a stream of frames, and a few things more."""

    def __init__(self, context: AnyContext, caller: RemoteCaller) -> None:
        self.caller = caller
        self._context = context
        self.read = context.read
        self.write = context.write
        self.peer = context.peer
        self.time_remaining = context.time_remaining

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str,
        trailing_metadata: Sequence[tuple[str, str]] = (),
        /,
    ) -> NoReturn:
        """Ends the call with a status, one line, and something for programs; never returns."""
        await self._context.abort(code, details, trailing_metadata)
        raise AssertionError("unreachable")


class CallerInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # has none at runtime
    """Refuses whom ``connection`` does not know by ``peer()``, and whoever may not call at all.

    That goes for every service, health and reflection included.
    """

    def __init__(self, connection: Callable[[str], Connection | None], refuse: Refuse) -> None:
        self._connection = connection
        self._refuse = refuse
        self._handlers: dict[str, Any] = {}
        """With our questions before them, by method."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        details: grpc.HandlerCallDetails,
    ) -> Any:
        """Puts our questions before the handler."""
        if details.method in self._handlers:
            return self._handlers[details.method]
        handler = await continuation(details)
        if handler is None:
            return handler
        makes = {
            "unary_unary": grpc.unary_unary_rpc_method_handler,
            "unary_stream": grpc.unary_stream_rpc_method_handler,
            "stream_unary": grpc.stream_unary_rpc_method_handler,
            "stream_stream": grpc.stream_stream_rpc_method_handler,
        }
        kind = next(kind for kind in makes if getattr(handler, kind) is not None)
        admitted = partial(
            self._admitted,
            method=details.method.removeprefix("/"),
            is_streaming=handler.request_streaming,
        )
        behaviour = _asking(getattr(handler, kind), admitted)
        asking = makes[kind](behaviour, handler.request_deserializer, handler.response_serializer)
        self._handlers[details.method] = asking
        return asking

    async def _admitted(self, context: AnyContext, *, method: str, is_streaming: bool) -> Any:
        """The call as its handler is to see it, unless it is refused."""
        name = method.removeprefix(SERVICE)
        connection = self._connection(context.peer())
        if connection is None:
            await context.abort(
                grpc.StatusCode.PERMISSION_DENIED, "calls come through the port of this node"
            )
        assert connection is not None
        caller = connection.calls(_token_in(context))
        flaw = connection.flaw(name)
        refusal = Error(code=UNAUTHENTICATED, message=flaw) if flaw else None
        if error := refusal or self._refuse(name, caller):
            if is_streaming:
                await context.read()  # a status that comes while it writes is lost to a caller
            code = (ERROR_KEY, ErrorCode.Name(error.code))
            await context.abort(status_of(error), error.message, (code,))
        connection.served(name)
        return GrpcCall(context, caller) if method.startswith(SERVICE) else context


def _asking(
    behaviour: Callable[..., Any], admitted: Callable[[AnyContext], Awaitable[Any]]
) -> Callable[..., Any]:
    """A handler that first asks whether the call is admitted."""
    if inspect.isasyncgenfunction(behaviour):

        async def generate(request: Any, context: AnyContext) -> Any:
            async for answer in behaviour(request, await admitted(context)):
                yield answer

        return generate

    async def answer(request: Any, context: AnyContext) -> Any:
        return await behaviour(request, await admitted(context))

    return answer


def _token_in(context: AnyContext) -> str:
    shown = dict(context.invocation_metadata() or ()).get("authorization", "")
    return str(shown).removeprefix(BEARER) if str(shown).startswith(BEARER) else ""
