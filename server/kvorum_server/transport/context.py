"""The interface through which a request handler reads and writes the messages of an RPC.

The interface is the same for gRPC and for the frame protocol, so one handler serves both.
Messages are passed as bytes, and every RPC ends with a gRPC status. After a disconnect, ``write``
raises ``StreamBroken``, and ``read`` may raise it too.
"""

from collections.abc import Awaitable
from typing import NoReturn, Protocol

from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status


class Transport(Protocol):
    """One end of a bidirectional stream of frames. A frame is one serialized message."""

    def read(self) -> Awaitable[object]:
        """Return the next frame, or any object other than bytes once the peer has finished."""
        ...

    def write(self, frame: bytes, /) -> Awaitable[None]: ...


class ServicerContext(Transport, Protocol):
    """A handler's interface to its call, such as a ``TaskCall`` (gRPC) or a ``FramedCall``."""

    @property
    def caller(self) -> RemoteCaller: ...

    async def abort(self, code: Status, details: str, /) -> NoReturn:
        """End the call with a status code and a one-line message."""
        ...
