"""Moves messages between a ``QueuedStream`` and its network transport, using asyncio.

Each stream has a reader task and a writer task. Waking a task costs one event loop iteration, so
most transports bypass both tasks. They pass received messages to a callback, and write without
``await``. The tasks then only wait for a slow peer and handle the end of the stream.

Outgoing gRPC connections and calls that another node relays do not support this shortcut. All their
messages go through the tasks.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from kvorum_proto.wire.stream import Stream
from kvorum_server.transport.context import Transport
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.framed_calls import FramedCall
from kvorum_server.transport.http2.task_call import TaskCall
from kvorum_server.transport.waiting import wait_for_any
from kvorum_server.transport.wakeup import Wakeup

Direct = Stream | FramedCall | TaskCall
"""The transports that bypass the tasks."""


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


def _error_of(task: asyncio.Task[None]) -> BaseException | None:
    return task.exception() if task.done() and not task.cancelled() else None
