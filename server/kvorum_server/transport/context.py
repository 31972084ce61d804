"""What our handlers need of a call on the server side; frames are bytes.

A handler serves programs of ours, which speak in frames, and everybody else, who speaks gRPC, and
does not know whom. Both kinds of call read, write, and end with a status of gRPC; what they raise
when the other side is gone differs, and is named here once.
"""

import asyncio
from collections.abc import Awaitable, Sequence
from typing import NoReturn, Protocol

import grpc
import grpc.aio

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.transport.remote_caller import RemoteCaller

STREAM_ERRORS = (StreamBroken, grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""What is raised where a stream ends under somebody who reads or writes; all else is a bug."""


class Transport(Protocol):
    """What carries the frames of a stream, from either end."""

    def read(self) -> Awaitable[object]:
        """The next frame as bytes; anything else means that the other side has ended its half."""
        ...

    def write(self, frame: bytes, /) -> Awaitable[None]:
        """Hands a frame to the other side."""
        ...


class ServicerContext(Transport, Protocol):
    """A ``GrpcCall`` or a ``FramedCall``."""

    @property
    def caller(self) -> RemoteCaller:
        """Who has made the call."""
        ...

    async def abort(self, code: grpc.StatusCode, details: str, /) -> NoReturn:
        """Ends the call with a status and one line; never returns."""
        ...


class GrpcContext(ServicerContext, Protocol):
    """A ``GrpcCall``, for those who answer to gRPC only."""

    def peer(self) -> str:
        """The connection that the call came over; others may share it."""
        ...

    def time_remaining(self) -> float | None:
        """Seconds until the deadline of the caller; None: there is none."""
        ...

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str,
        trailing_metadata: Sequence[tuple[str, str]] = (),
        /,
    ) -> NoReturn:
        """Ends the call with a status, one line, and something for programs; never returns."""
        ...
