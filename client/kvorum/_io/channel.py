"""Frame streams and unary calls to individual nodes.

This module handles only bytes; `kvorum_proto/wire/stream.py` defines the framing. A broken stream
closes its connection. The state machines in `_core` decide when to reconnect.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Protocol, runtime_checkable

from kvorum._errors import (
    KvorumError,
    LimitExceeded,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvorum_proto.cluster_pb2 import RelayRequest
from kvorum_proto.net.endpoints import Answer, DnsName
from kvorum_proto.net.timeouts import stepped_timeout
from kvorum_proto.net.tls import (
    EXPIRED,
    NOT_VALID_YET,
    TLS_NOT_SUPPORTED,
    TLS_REQUIRED,
    UNKNOWN_CA,
    WRONG_HOST,
)
from kvorum_proto.wire.relay import ACCEPTED, RELAY
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, StreamBroken, dial

REMEDIES = {
    TLS_REQUIRED: "set KVORUM_TLS_CA to the file of its CA",
    TLS_NOT_SUPPORTED: "start it with a certificate, or unset KVORUM_TLS_CA",
    UNKNOWN_CA: "KVORUM_TLS_CA must name the CA of this cluster",
    WRONG_HOST: "use a name that it lists, or create one with 'kvorum cert node NAME --host HOST'",
    EXPIRED: "'kvorum cert node NAME --force' creates a new one",
    NOT_VALID_YET: "check this machine's clock",
}
"""Remedies for connection errors that retrying cannot fix."""

RELAY_SECONDS_MAX = 5.0
"""How long a node may take to connect a client to another member."""

UNAUTHENTICATED = "UNAUTHENTICATED"
"""The status with which a node closes the stream of an unauthenticated client."""


def failure_of(broken: StreamBroken, text: str) -> KvorumError:
    if broken.status == UNAUTHENTICATED:
        return Unauthenticated(str(broken))
    if broken.status == "PERMISSION_DENIED":
        return PermissionDenied(str(broken))
    return Unavailable(text)


class FrameStream(Protocol):
    """A bidirectional stream that delivers whole frames once and in order.

    One task may read while another writes. The stream must always be closed.
    """

    async def write(self, frame: bytes, /) -> None:
        """Send a frame, waiting if the peer applies backpressure. Raise `StreamBroken` if the
        stream has failed or is closed.
        """
        ...

    async def read(self) -> bytes:
        """Return the next frame. Raise `StreamBroken` if the stream has failed or ended."""
        ...

    async def close(self) -> None:
        """Close the stream and its connection. Idempotent."""
        ...


class Dialled(Protocol):
    """The result of a `Dial`: an open connection that carries whole frames."""

    async def read(self) -> bytes | None:
        """Return the next frame, or None at the end of the stream. Raise `StreamBroken` if the
        stream has failed.
        """
        ...

    async def write(self, frame: bytes, /) -> None:
        """Send a frame. Raise `StreamBroken` if the stream has failed or is closed."""
        ...

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        ...


@runtime_checkable
class DirectStream(Protocol):
    """A frame stream that can send without awaiting and deliver received frames to a callback.

    This avoids a switch to a reader or writer task.
    """

    is_full: bool
    """Whether the send buffer is full, so that further frames should wait for `write`."""

    def post(self, frame: bytes, /) -> None:
        """Send a frame, ignoring backpressure. Raise `StreamBroken` if the stream has ended."""
        ...

    def deliver_to(self, consumer: Callable[[bytes], None] | None, /) -> None:
        """Pass received frames to `consumer` instead of `read`, which still raises failures."""
        ...


type Dial = Callable[[str, str], Awaitable[Dialled]]
"""Opens a stream, given an address and a method. Raises `StreamBroken`."""


type LookUp = Callable[[DnsName], Awaitable[Answer]]
"""Resolves a DNS name. A failure is reported in the `Answer`, not raised."""


type Connect = Callable[[str, str], FrameStream]
"""Creates a stream, given an address ("host:port") and a method ("KV/Session", "KV/Watch"). It
never blocks or fails; the first read or write reports connection errors.
"""


class Stream:
    """A `FrameStream` that opens its own connection at the first write."""

    __slots__ = ("_address", "_dial", "_method", "_stream")

    def __init__(self, address: str, method: str, dial: Dial = dial) -> None:
        self._address = address
        self._method = method
        self._dial = dial
        self._stream: Dialled | None = None

    async def write(self, frame: bytes) -> None:
        if self._stream is None:
            self._stream = await self._dial(self._address, self._method)
        await self._stream.write(frame)

    async def read(self) -> bytes:
        assert self._stream is not None, "a stream is written before it is read"
        frame = await self._stream.read()
        if frame is None:
            raise StreamBroken(
                "the node ended the stream while the client was waiting for a message"
            )
        return frame

    async def close(self) -> None:
        if self._stream is not None:
            await self._stream.close()

    @property
    def connection(self) -> DirectStream | None:
        """The underlying connection, if it is open and is a `DirectStream`."""
        # The wrappers in `login.py` and `relays.py` expose the real connection as `wrapped`.
        stream = getattr(self._stream, "wrapped", self._stream)
        return stream if isinstance(stream, DirectStream) else None


def explain(broken: StreamBroken) -> str:
    reason = str(broken)
    remedy = REMEDIES.get(reason)
    return f"{reason}: {remedy}" if remedy else reason


class PinnedEndpoint(str):
    """An endpoint, possibly a load balancer, whose calls are relayed to the address `member`."""

    member: str


async def open_relay(dial: Dial, endpoint: str, member: str, method: str) -> Dialled:
    """Open a stream to the address `member` through `endpoint`, or raise `StreamBroken`."""
    stream = await dial(endpoint, RELAY)
    async with contextlib.AsyncExitStack() as on_failure:
        on_failure.push_async_callback(stream.close)
        with contextlib.suppress(TimeoutError):
            async with stepped_timeout(RELAY_SECONDS_MAX):
                await stream.write(RelayRequest(address=member, method=method).SerializeToString())
                if await stream.read() == ACCEPTED:
                    on_failure.pop_all()
                    return stream
    raise StreamBroken("the relay did not answer in time")


async def request(dial: Dial, address: str, method: str, message: bytes, timeout: float) -> bytes:
    """Make a unary call, such as `Cluster/Status`, and return the encoded response. Raise
    `StreamBroken` if the call fails or gets no response within `timeout` seconds.
    """
    try:
        async with asyncio.timeout(timeout):
            async with contextlib.aclosing(responses(dial, address, method, message)) as answers:
                return await anext(answers)
    except TimeoutError:
        raise StreamBroken("request timed out: the node did not answer in time") from None
    except StopAsyncIteration:
        raise StreamBroken("the node ended the stream without sending a response") from None


async def responses(dial: Dial, address: str, method: str, message: bytes) -> AsyncGenerator[bytes]:
    """Yield the responses of a streaming call, such as `Cluster/Backup`.

    Little data is buffered ahead of the consumer. The caller must close the generator to release
    its connection. Raises `StreamBroken`, or `LimitExceeded` if `message` is too large.
    """
    if len(message) > MESSAGE_BYTES_MAX:
        raise LimitExceeded(
            f"the {method} request has {len(message)} bytes; the limit is {MESSAGE_BYTES_MAX}"
        )
    stream: Dialled | None = None
    try:
        if isinstance(address, PinnedEndpoint):
            stream = await open_relay(dial, address, address.member, method)
        else:
            stream = await dial(address, method)
        await stream.write(message)
        while (response := await stream.read()) is not None:
            yield response
    except StreamBroken as broken:
        raise StreamBroken(explain(broken), broken.status) from None
    finally:
        if stream is not None:
            await stream.close()
