"""Drives a ``QueuedStream`` with asyncio until the stream is over.

One task reads and one writes. Where frames travel over a connection of their own both only wait:
what arrives is taken in at once, what has gathered is written at the end of the loop pass, and at
once where nothing can gather. A task would cost a pass of the loop for each frame, and somebody who
waits for one answer waits for many passes in a row. The tasks take over where the other side is
slow, and at the end.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeAlias

from kvorum_proto.wire.stream import Stream
from kvorum_server.transport.context import Transport
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.framed_calls import FramedCall

Direct: TypeAlias = Stream | FramedCall
"""Transports that take and give frames without a task."""


class Wakeup:
    """Lets one task wait for what a stream has to write, and writes it in its place while the
    transport takes it at once.
    """

    __slots__ = ("_is_scheduled", "_loop", "_rest", "_stream", "_transport", "_waiting")

    def __init__(self, stream: QueuedStream[Any], transport: Direct | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._stream = stream
        self._transport = transport
        self._waiting: asyncio.Future[None] | None = None
        self._is_scheduled = False
        self._rest: Iterator[bytes] | None = None
        """Of frames that the transport did not take at once."""
        stream.wake = self._wake

    def _wake(self) -> None:
        if self._waiting is None or self._waiting.done() or self._is_scheduled:
            return
        if self._transport is None:
            self._waiting.set_result(None)
        elif not self._stream.gathers:
            self._write(self._waiting, self._transport)
        else:
            self._is_scheduled = True
            self._loop.call_soon(self._write, self._waiting, self._transport)

    def _write(self, waiting: "asyncio.Future[None]", transport: Direct) -> None:
        """Writes what has gathered; the task goes on where this has to stop."""
        self._is_scheduled = False
        if waiting.done():
            return
        stream = self._stream
        try:
            if stream.is_due:
                frames = iter(stream.frames())
                for frame in frames:
                    transport.post(frame)
                    if transport.is_full:
                        self._rest = frames
                        waiting.set_result(None)
                        return
                stream.written()
        except BaseException as error:  # noqa: BLE001 - for the task
            waiting.set_exception(error)
            return
        if stream.is_closed:
            waiting.set_result(None)

    async def is_due(self) -> bool:
        """Waits until there is something to write; False: there will be nothing any more."""
        stream = self._stream
        while not stream.is_due and self._rest is None:
            if stream.is_closed:
                return False
            self._waiting = self._loop.create_future()
            await self._waiting
            self._waiting = None
        return True

    def frames(self) -> Iterable[bytes]:
        """What to write now."""
        rest, self._rest = self._rest, None
        return self._stream.frames() if rest is None else rest


async def drive(
    stream: QueuedStream[Any],
    transport: Transport,
    over: Callable[[BaseException | None], None],
) -> list[BaseException]:
    """Runs both halves of a stream until it is over; what they have raised.

    ``over`` is told at once, before anything is waited for: whoever has accepted a stream is
    cancelled when it breaks. Nothing is received after that.
    """
    direct = transport if isinstance(transport, Direct) else None
    reader = asyncio.ensure_future(_read(stream, transport, direct))
    writer = asyncio.ensure_future(_write(stream, transport, direct))
    try:
        await asyncio.wait((reader, writer), return_when=asyncio.FIRST_COMPLETED)
        if reader.done() and _error_of(reader) is None:
            await asyncio.wait((writer,))
    finally:
        if direct is not None:
            direct.deliver_to(None)
        over(_error_of(reader) or _error_of(writer))
        reader.cancel()
        writer.cancel()
        await asyncio.wait((reader, writer))
    return [error for half in (reader, writer) if (error := _error_of(half)) is not None]


async def _read(stream: QueuedStream[Any], transport: Transport, direct: Direct | None) -> None:
    if direct is not None:
        direct.deliver_to(stream.receive)
    while isinstance(data := await transport.read(), bytes):
        stream.receive(data)
    stream.receive_end()


async def _write(stream: QueuedStream[Any], transport: Transport, direct: Direct | None) -> None:
    wakeup = Wakeup(stream, direct)
    while await wakeup.is_due():
        for frame in wakeup.frames():
            await transport.write(frame)
        stream.written()


def _error_of(half: "asyncio.Task[None]") -> BaseException | None:
    return half.exception() if half.done() and not half.cancelled() else None
