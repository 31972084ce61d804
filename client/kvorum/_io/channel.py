"""How the library reaches nodes: a stream of frames, and calls to single nodes.

Bytes go in and out: messages are encoded and parsed elsewhere, and how frames travel is told in
``kvorum_proto/wire/stream.py``. When a stream breaks, its connection goes with it, and the
dispatcher alone decides when to dial again.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Literal, Protocol, TypeAlias

from kvorum._errors import (
    KvorumError,
    LimitExceeded,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from kvorum_proto.net.endpoints import Answer, DnsName
from kvorum_proto.net.tls import (
    EXPIRED,
    NOT_VALID_YET,
    SPEAKS_NO_TLS,
    UNKNOWN_CA,
    WANTS_TLS,
    WRONG_HOST,
)
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, StreamBroken, dial
from kvorum_proto.wire.stream import Stream as Connection

REMEDIES = {
    WANTS_TLS: "name its CA in KVORUM_TLS_CA",
    SPEAKS_NO_TLS: "start it with a certificate, or go without KVORUM_TLS_CA",
    UNKNOWN_CA: "KVORUM_TLS_CA has to name the one of this cluster",
    WRONG_HOST: "dial a name that it has, or make one with 'kvorum cert node NAME --host HOST'",
    EXPIRED: "'kvorum cert node NAME --force' makes a new one",
    NOT_VALID_YET: "is the clock of this machine right?",
}
"""What to do about the reasons that time does not mend."""


UNAUTHENTICATED = "UNAUTHENTICATED"
"""The status with which a node ends the stream of somebody whom it does not know."""


def failure_of(broken: StreamBroken, text: str) -> KvorumError:
    """What somebody is told whose call a node has ended; ``text`` when it was not for who he is."""
    if broken.status == UNAUTHENTICATED:
        return Unauthenticated(str(broken))
    if broken.status == "PERMISSION_DENIED":
        return PermissionDenied(str(broken))
    return Unavailable(text)


class FrameStream(Protocol):
    """Frames out, frames in, each whole, once and in order, until it breaks.

    One task may read and another write at the same time. Close it whatever happens.
    """

    async def write(self, frame: bytes, /) -> None:
        """Sends a frame; waits while the other side is slow to take them. Raises StreamBroken."""
        ...

    async def read(self) -> bytes:
        """The next frame. Raises StreamBroken, also when the node has ended the stream."""
        ...

    async def close(self) -> None:
        """Ends the stream and its connection; idempotent."""
        ...


Transport: TypeAlias = Literal["frames", "grpc"]
"""Over what frames travel: plain TCP, or gRPC where only HTTP/2 gets through."""


class Dialled(Protocol):
    """One end of an open stream, see ``kvorum_proto/wire/stream.py``."""

    async def read(self) -> bytes | None:
        """The next frame; None when the node has nothing more to say. Raises StreamBroken."""
        ...

    async def write(self, frame: bytes, /) -> None:
        """Sends a frame. Raises StreamBroken."""
        ...

    async def close(self) -> None:
        """Drops the connection; idempotent."""
        ...


Dial: TypeAlias = Callable[[str, str], Awaitable[Dialled]]
"""Opens a stream to an address for a method. Raises StreamBroken."""


LookUp: TypeAlias = Callable[[DnsName], Awaitable[Answer]]
"""Asks DNS for the addresses behind a name. Trouble is an answer, too, and no exception."""


Connect: TypeAlias = Callable[[str, str], FrameStream]
"""Opens a stream to an address ("host:port") for a method ("KV/Session", "KV/Watch"). Nothing
blocks or fails at that moment; the first read or write says what is wrong."""


class Stream:
    """A FrameStream over a connection of its own, which is made with the first write."""

    __slots__ = ("_address", "_dial", "_method", "_stream")

    def __init__(self, address: str, method: str, dial: Dial = dial) -> None:
        self._address = address
        self._method = method
        self._dial = dial
        self._stream: Dialled | None = None

    async def write(self, frame: bytes) -> None:
        """Sends a frame; waits while the other side is slow to take them."""
        if self._stream is None:
            self._stream = await self._dial(self._address, self._method)
        await self._stream.write(frame)

    async def read(self) -> bytes:
        """The next frame."""
        assert self._stream is not None, "who opens a stream speaks first"
        frame = await self._stream.read()
        if frame is None:
            raise StreamBroken("the node ended the stream")
        return frame

    async def close(self) -> None:
        """Ends the stream and its connection; idempotent."""
        if self._stream is not None:
            await self._stream.close()

    @property
    def connection(self) -> Connection | None:
        """What carries the frames, if it does so without a task; not before the first write."""
        return self._stream if isinstance(self._stream, Connection) else None


def explain(broken: StreamBroken) -> str:
    """Why a stream is not there, and what to do about it if time alone does not help."""
    reason = str(broken)
    remedy = REMEDIES.get(reason)
    return f"{reason}: {remedy}" if remedy else reason


async def request(dial: Dial, address: str, method: str, message: bytes, timeout: float) -> bytes:
    """One question and its answer, for example ``Cluster/Status``. Raises StreamBroken."""
    try:
        async with asyncio.timeout(timeout):
            async with contextlib.aclosing(responses(dial, address, method, message)) as answers:
                return await anext(answers)
    except TimeoutError:
        raise StreamBroken("did not answer in time") from None
    except StopAsyncIteration:
        raise StreamBroken("the node ended the stream") from None


async def responses(
    dial: Dial, address: str, method: str, message: bytes
) -> AsyncGenerator[bytes, None]:
    """The answers of a call that streams them, for example ``Cluster/Backup``, as they come.

    Little is on its way while nobody asks for the next one. Close it. Raises StreamBroken, and
    LimitExceeded for a message that no node would read.
    """
    if len(message) > MESSAGE_BYTES_MAX:
        raise LimitExceeded(f"{method} takes {len(message)} bytes; at most {MESSAGE_BYTES_MAX}")
    stream: Dialled | None = None
    try:
        stream = await dial(address, method)
        await stream.write(message)
        while (answer := await stream.read()) is not None:
            yield answer
    except StreamBroken as broken:
        raise StreamBroken(explain(broken), broken.status) from None
    finally:
        if stream is not None:
            await stream.close()
