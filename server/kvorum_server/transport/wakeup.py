"""Writes a stream's queued messages immediately. Unlike its tasks, this module is compiled."""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from kvorum_server.transport.frame_stream import QueuedStream


class DirectWriter(Protocol):
    """A transport that can write without ``await``."""

    @property
    def is_full(self) -> bool: ...

    def post(self, frame: bytes, /) -> None: ...


class Wakeup:
    """Ensures that a stream's queued messages are written to its transport.

    The stream notifies this object whenever a message is queued. If there is a `transport` and its
    buffer has space, this object writes the message itself. Otherwise the object wakes the stream's
    writer task, which waits for space.
    """

    __slots__ = ("_loop", "_stream", "_transport", "_unwritten", "_waiting")

    def __init__(self, stream: QueuedStream[Any], transport: DirectWriter | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._stream = stream
        self._transport = transport
        self._waiting: asyncio.Future[None] | None = None
        self._unwritten: Iterator[bytes] | None = None
        """The frames that were not yet written when the transport's buffer became full, or None."""
        stream.wake = self._wake

    def _wake(self) -> None:
        waiting = self._waiting
        if waiting is None or waiting.done():
            return  # the writer task is running or scheduled, and will find the new item
        if self._transport is None or self._transport.is_full:
            waiting.set_result(None)
        else:
            self._write(waiting, self._transport)

    def _write(self, waiting: asyncio.Future[None], transport: DirectWriter) -> None:
        """Write the queued items. Wake the writer task if `transport` fills or the stream ends."""
        stream = self._stream
        try:
            if stream.is_due:
                frames = iter(stream.frames())
                for frame in frames:
                    transport.post(frame)
                    if transport.is_full:
                        self._unwritten = frames
                        waiting.set_result(None)
                        return
                stream.written()
        except BaseException as error:  # noqa: BLE001 - re-raised in the task
            waiting.set_exception(error)
            return
        if stream.is_closed:
            waiting.set_result(None)

    async def is_due(self) -> bool:
        """Wait until there is data to write. Return False if the stream is closed instead."""
        stream = self._stream
        while not stream.is_due and self._unwritten is None:
            if stream.is_closed:
                return False
            self._waiting = self._loop.create_future()
            await self._waiting
            self._waiting = None
        return True

    def frames(self) -> Iterable[bytes]:
        """Return the frames left over from a write that filled the buffer, or else new ones."""
        unwritten, self._unwritten = self._unwritten, None
        return self._stream.frames() if unwritten is None else unwritten
