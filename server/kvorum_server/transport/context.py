"""The interface through which a request handler reads and writes the messages of an RPC.

The interface is the same for gRPC and for kvorum's own binary protocol, so one handler serves both.
Messages are passed as bytes, and every RPC ends with a gRPC status. After a disconnect, ``write``
raises ``StreamBroken``, and ``read`` may raise it too.
"""

from collections.abc import Awaitable
from typing import NoReturn, Protocol

from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status


class Transport(Protocol):
    """The client or server side of a bidirectional stream. It reads and writes frames, each of
    which is one message as bytes.
    """

    def read(self) -> Awaitable[object]:
        """Wait for the next message on the stream, and return it as bytes. Once the peer has
        finished sending, return an end-of-stream marker instead, which can be any object other than
        bytes.
        """
        ...

    def write(self, frame: bytes, /) -> Awaitable[None]:
        """Send `frame`, one serialized message, to the other end of the stream."""
        ...


class ServicerContext(Transport, Protocol):
    """A handler's interface to its call, over gRPC (``TaskCall``) or kvorum's own frame protocol
    (``FramedCall``).
    """

    @property
    def caller(self) -> RemoteCaller:
        """The network address and credentials of the client that made this call."""
        ...

    async def abort(self, code: Status, details: str, /) -> NoReturn:
        """End the call with a status code and a one-line message. Never returns."""
        ...
