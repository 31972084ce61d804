"""Moves messages between a ``QueuedStream`` and its network transport, using asyncio.

Each stream has a reader task and a writer task. Waking a task costs one event loop iteration, so
most transports bypass both tasks. They pass received messages to a callback, and write without
``await``. The tasks then only wait for a slow peer and handle the end of the stream.

Outgoing gRPC connections and calls that another node relays do not support this shortcut. All their
messages go through the tasks.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeAlias

from kvorum_proto.wire.stream import Stream
from kvorum_server.transport.context import Transport
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.framed_calls import FramedCall
from kvorum_server.transport.http2.task_call import TaskCall
from kvorum_server.transport.waiting import wait_for_any

Direct: TypeAlias = Stream | FramedCall | TaskCall
"""The transports that bypass the tasks."""


class Wakeup:
    """Ensures that a stream's queued messages are written to its transport.

    The stream notifies this object whenever a message is queued. If there is a `transport` and its
    buffer has space, this object writes the message itself. Otherwise the object wakes the stream's
    writer task, which waits for space.
    """

    __slots__ = ("_is_scheduled", "_loop", "_stream", "_transport", "_unwritten", "_waiting")

    def __init__(self, stream: QueuedStream[Any], transport: Direct | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._stream = stream
        self._transport = transport
        self._waiting: asyncio.Future[None] | None = None
        self._is_scheduled = False
        self._unwritten: Iterator[bytes] | None = None
        """The frames that were not yet written when the transport's buffer became full, or None."""
        stream.wake = self._wake

    def _wake(self) -> None:
        if self._waiting is None or self._waiting.done() or self._is_scheduled:
            return  # a write is running or scheduled, and will include the new item
        if self._transport is None:
            self._waiting.set_result(None)
        elif not self._stream.batches_writes:
            self._write(self._waiting, self._transport)
        else:
            self._is_scheduled = True
            self._loop.call_soon(self._write, self._waiting, self._transport)

    def _write(self, waiting: "asyncio.Future[None]", transport: Direct) -> None:
        """Write the queued items. Wake the writer task if `transport` fills or the stream ends."""
        self._is_scheduled = False
        if waiting.done():
            return
        stream = self._stream
        if transport.is_full:
            waiting.set_result(None)
            return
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


async def drive(
    stream: QueuedStream[Any],
    transport: Transport,
    on_end: Callable[[BaseException | None], None],
) -> list[BaseException]:
    """Exchange messages between `stream` and `transport` until the stream ends. Return the
    exceptions that the reader and writer tasks raised.

    The callback `on_end` is called once when the stream ends, even if this coroutine is cancelled.
    Its argument is the exception that ended the stream, or None. No message is received afterwards.
    """
    direct = transport if isinstance(transport, Direct) else None
    reader = asyncio.ensure_future(_read(stream, transport, direct))
    writer = asyncio.ensure_future(_write(stream, transport, direct))
    try:
        await wait_for_any(reader, writer)
        if reader.done() and _error_of(reader) is None:
            await asyncio.wait((writer,))  # after a half-close, the queued items are still written
    finally:
        if direct is not None:
            direct.deliver_to(None)
        # Call this before the next await. When an incoming stream breaks, the server cancels the
        # task that runs this function, so code after an await might never run.
        on_end(_error_of(reader) or _error_of(writer))
        stream.detach()
        reader.cancel()
        writer.cancel()
        await asyncio.wait((reader, writer))
    return [error for task in (reader, writer) if (error := _error_of(task)) is not None]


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


def _error_of(task: "asyncio.Task[None]") -> BaseException | None:
    return task.exception() if task.done() and not task.cancelled() else None
