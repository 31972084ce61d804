"""The server-side interface of a call, as handlers see it. Frames are bytes.

A handler serves both the frame protocol and gRPC without knowing which is in use. Both kinds of
call read, write and end with a gRPC status. They raise different exceptions on disconnect, which
``STREAM_ERRORS`` lists.
"""

import asyncio
from collections.abc import Awaitable, Sequence
from typing import NoReturn, Protocol

import grpc
import grpc.aio

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.transport.remote_caller import RemoteCaller

STREAM_ERRORS = (StreamBroken, grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""Exceptions raised when a stream ends during a read or write. Any other is a bug."""


class Transport(Protocol):
    """Either end of a stream of frames."""

    def read(self) -> Awaitable[object]:
        """Return the next frame as bytes. Any other value means that the peer has half-closed."""
        ...

    def write(self, frame: bytes, /) -> Awaitable[None]:
        """Send a frame."""
        ...


class ServicerContext(Transport, Protocol):
    """A ``GrpcCall`` or a ``FramedCall``."""

    @property
    def caller(self) -> RemoteCaller:
        """The caller's address and credentials."""
        ...

    async def abort(self, code: grpc.StatusCode, details: str, /) -> NoReturn:
        """End the call with a status code and a one-line message. Never returns."""
        ...


class GrpcContext(ServicerContext, Protocol):
    """A ``GrpcCall``, for handlers that serve only gRPC."""

    def peer(self) -> str:
        """Return the name of the call's connection, which other calls may share."""
        ...

    def time_remaining(self) -> float | None:
        """Return the seconds until the caller's deadline, or None if there is no deadline."""
        ...

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str,
        trailing_metadata: Sequence[tuple[str, str]] = (),
        /,
    ) -> NoReturn:
        """End the call with a status code, a message and trailing metadata. Never returns."""
        ...
