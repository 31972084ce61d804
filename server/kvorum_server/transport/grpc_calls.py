"""Identifies and authorizes gRPC callers, and checks that they came through the node's port."""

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
"""The name prefix of kvorum's services, whose handlers receive the caller."""
BEARER = "Bearer "
ERROR_KEY = "kvorum-error"
"""Trailing metadata key for the error code.

If it is present, the request had no effect, unless the code indicates an unknown outcome.
"""

AnyContext = Any
"""``grpc.aio.ServicerContext``, whose type parameters differ between handlers."""


class GrpcCall:
    """A gRPC call with the handler interface of a frame stream, plus deadline and metadata."""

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
        """End the call with a status code, a message and trailing metadata. Never returns."""
        await self._context.abort(code, details, trailing_metadata)
        raise AssertionError("unreachable")


class CallerInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # has none at runtime
    """Rejects unauthorized calls, and calls whose ``peer()`` is unknown to ``connection``.

    It applies to every service, including health and reflection.
    """

    def __init__(self, connection: Callable[[str], Connection | None], refuse: Refuse) -> None:
        self._connection = connection
        self._refuse = refuse
        self._handlers: dict[str, Any] = {}
        """The wrapped handlers, by method."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the handler wrapped with the admission check."""
        if details.method in self._handlers:
            return self._handlers[details.method]
        handler = await continuation(details)
        if handler is None:
            return handler
        factories = {
            "unary_unary": grpc.unary_unary_rpc_method_handler,
            "unary_stream": grpc.unary_stream_rpc_method_handler,
            "stream_unary": grpc.stream_unary_rpc_method_handler,
            "stream_stream": grpc.stream_stream_rpc_method_handler,
        }
        kind = next(kind for kind in factories if getattr(handler, kind) is not None)
        admitted = partial(
            self._admitted,
            method=details.method.removeprefix("/"),
            is_streaming=handler.request_streaming,
        )
        behaviour = _with_admission(getattr(handler, kind), admitted)
        wrapped = factories[kind](
            behaviour, handler.request_deserializer, handler.response_serializer
        )
        self._handlers[details.method] = wrapped
        return wrapped

    async def _admitted(self, context: AnyContext, *, method: str, is_streaming: bool) -> Any:
        """Return the context to pass to the handler, or abort the call if it is rejected."""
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
                await context.read()  # the caller loses a status that arrives while it writes
            code = (ERROR_KEY, ErrorCode.Name(error.code))
            await context.abort(status_of(error), error.message, (code,))
        connection.served(name)
        return GrpcCall(context, caller) if method.startswith(SERVICE) else context


def _with_admission(
    behaviour: Callable[..., Any], admitted: Callable[[AnyContext], Awaitable[Any]]
) -> Callable[..., Any]:
    """Wrap `behaviour` so that it runs only after `admitted` has accepted the call."""
    if inspect.isasyncgenfunction(behaviour):

        async def generate(request: Any, context: AnyContext) -> Any:
            async for answer in behaviour(request, await admitted(context)):
                yield answer

        return generate

    async def answer(request: Any, context: AnyContext) -> Any:
        return await behaviour(request, await admitted(context))

    return answer


def _token_in(context: AnyContext) -> str:
    header = dict(context.invocation_metadata() or ()).get("authorization", "")
    return str(header).removeprefix(BEARER) if str(header).startswith(BEARER) else ""
