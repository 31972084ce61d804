"""The connection from a node's backend to the same node, which needs no socket."""

import asyncio
from collections import deque
from collections.abc import Callable

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native.client_streams import BadFrame, TooManyStreams
from kvorum_server.api.native.request_streams import RequestStream
from kvorum_server.api.native.watch_streams import WatchStream
from kvorum_server.transport.call_guard import status_of
from kvorum_server.transport.status import Status


class LocalStream:
    """An in-process ``KV/Session`` or ``KV/Watch`` stream.

    It implements the client library's ``Dialled`` and ``DirectStream`` (``_io/channel.py``).
    """

    is_full = False

    def __init__(self, stream: RequestStream | WatchStream) -> None:
        self._loop = asyncio.get_running_loop()
        self._stream = stream
        self._frames: deque[bytes] = deque()
        self._consumer: Callable[[bytes], None] | None = None
        self._reader: asyncio.Future[None] | None = None
        self._failure: Exception | None = None
        self._is_delivery_due = self._is_closed = False
        stream.wake = self._deliver_soon

    def post(self, frame: bytes) -> None:
        if self._failure is None:
            try:
                self._stream.receive(frame)
            except (BadFrame, TooManyStreams) as error:
                self._fail(StreamBroken(str(error), Status.RESOURCE_EXHAUSTED.name))

    async def write(self, frame: bytes, /) -> None:
        self.post(frame)

    async def read(self) -> bytes | None:
        """Return the node's next frame. Raise StreamBroken if the stream is closed or has failed,
        or the exception that the consumer has raised.
        """
        while not self._frames:
            if self._failure is not None:
                raise self._failure
            self._reader = self._loop.create_future()
            await self._reader
        return self._frames.popleft()

    def deliver_to(self, consumer: Callable[[bytes], None] | None) -> None:
        """Pass the incoming frames to `consumer`. With None, queue them for :meth:`read`."""
        self._consumer = consumer
        self._deliver_soon()

    async def close(self) -> None:
        """Close the stream. Idempotent."""
        if not self._is_closed:
            self._is_closed = True
            self._fail(StreamBroken("the stream is closed"))
            self._stream.end()

    def _deliver_soon(self) -> None:
        # Replies are queued in the middle of a turn, and sometimes in the middle of ``post``.
        # Delivery is deferred so that the consumer does not run inside either.
        if not self._is_delivery_due:
            self._is_delivery_due = True
            self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_due = False
        stream = self._stream
        if self._failure is not None:
            return
        if stream.is_due:
            self._frames.extend(stream.frames())
            stream.written()
        try:
            while self._frames and self._consumer is not None:
                self._consumer(self._frames.popleft())
        except Exception as error:  # noqa: BLE001 - re-raised by read
            self._frames.clear()
            self._fail(error)
        if stream.auth_error is not None:
            self._fail(StreamBroken(stream.auth_error.message, status_of(stream.auth_error).name))
        elif stream.is_closed:
            self._fail(StreamBroken("too many replies were pending"))
        elif self._frames:
            self._wake_reader()

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)
