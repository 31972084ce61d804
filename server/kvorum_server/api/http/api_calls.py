"""The limits and buffers that the REST API and etcd's JSON gateway share."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from aiohttp import web

from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.limits import StreamLimit
from kvorum_server.config.options import Config
from kvorum_server.transport.http2.budgets import SMALL_REPLY_BYTES, RequestBudget
from kvorum_server.transport.http2.plain_call import PlainCall
from kvorum_server.transport.pacing import Pacer

PART_BYTES: Final = 64 << 10
"""The chunk size of request and response bodies. A streaming response with more unsent bytes waits
for its client.
"""
TRANSFER_SECONDS: Final = 30.0
"""The timeout for receiving an HTTP request body, and for each wait to send the remaining response
data after a call has produced its result.
"""
STALL_SECONDS: Final = 5.0
"""How long a client may take to read one response message before it is disconnected.

This applies only while the buffers of all HTTP API calls exceed a quarter of their memory limit.
"""


class SharedBuffers:
    """Limits the total memory that a node's HTTP API calls use for buffers.

    If the total exceeds a quarter of `bytes_max`, streaming calls wait before they send large
    messages.
    """

    def __init__(self, bytes_max: int) -> None:
        self.budget = RequestBudget(bytes_max)
        self.has_capacity = asyncio.Event()
        self.has_capacity.set()
        self._encoding = asyncio.Lock()

    def resize(self, call: HttpExchange, old_bytes: int, new_bytes: int) -> None:
        """Record a call's new buffer size. Above the limit, abort the calls that have held memory
        for too long, and then `call` if that frees too little.
        """
        # The budget cannot shrink a call's size. Release the whole old size, and add the new size
        # below.
        if new_bytes < old_bytes:
            self.budget.release(call, old_bytes)
            old_bytes = 0
        if new_bytes > old_bytes:
            self.budget.grow(call, new_bytes - old_bytes, asyncio.get_running_loop().time())
        # Large messages wait well below the limit, because encoding them needs additional memory.
        if self.budget.used_bytes > self.budget.bytes_max // 4:
            self.has_capacity.clear()
        else:
            self.has_capacity.set()

    async def next_part(self, texts: Iterator[str]) -> bytes:
        """Join the next chunk of a JSON response from `texts`. Every chunk except the last has at
        least PART_BYTES bytes.
        """
        # All API calls share this lock, and hold it across the sleep. The node therefore builds at
        # most one chunk per event loop iteration, so that many calls cannot stall it.
        async with self._encoding:
            part = bytearray()
            while len(part) < PART_BYTES and (text := next(texts, None)) is not None:
                part += text.encode()
            await asyncio.sleep(0)
        return bytes(part)


class ApiCalls:
    """Counts a node's API calls over HTTP, and limits their number and their memory."""

    def __init__(self, config: Config, pacer: Pacer) -> None:
        self.pacer = pacer
        self.buffers = SharedBuffers(config.replies_bytes_max // 2 + 4 * config.value_bytes_max)
        limit = partial(
            StreamLimit,
            node=("client_connections_max", config.client_calls_max),
            user=("user_connections_max", config.user_connections_max),
        )
        # The limits are separate, so that watches cannot keep out writes and lease renewals.
        self._waiting_calls = limit("HTTP watches")
        self._other_calls = limit("HTTP calls")
        self.running = 0
        self.is_stopping = False

    @property
    def usage(self) -> tuple[int, int]:
        """The number of waiting calls or of other calls, whichever is higher, and its limit."""
        return max(self._waiting_calls.usage, self._other_calls.usage)

    @contextlib.contextmanager
    def admit(self, request: web.Request, backend: Backend, *, is_waiting: bool) -> Iterator[None]:
        """Count `request` as a running call during the ``with`` block. Raise Busy if the node or
        the user has too many calls.

        Set `is_waiting` for a call that may wait indefinitely, such as a watch.
        """
        limit = self._waiting_calls if is_waiting else self._other_calls
        with limit.hold(backend.connection, backend.limited_user()):
            if isinstance(request.transport, PlainCall):
                # The request came over HTTP/2. It now counts against `limit`, so it can free its
                # slot for a queued HTTP/2 request.
                request.transport.leave_queue()
            self.running += 1
            try:
                yield
            finally:
                self.running -= 1


class HttpExchange:
    """Streams one response, with flow control and within the shared memory limit. Call
    :meth:`close` before the request's handler returns, to release that memory.
    """

    def __init__(
        self, request: web.Request, buffers: SharedBuffers, headers: Mapping[str, str]
    ) -> None:
        self._request = request
        self._buffers = buffers
        self._response = web.StreamResponse(headers=headers)
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._received_bytes = 0
        self._held_bytes = 0
        self._is_closed = False
        self._writer: asyncio.Task[None] | None = None
        """The task that sends the messages of a response stream, while there are any."""
        self._has_drained = asyncio.Event()
        self._stall_timer: asyncio.TimerHandle

    def post(self, message: bytes, /) -> None:
        """Queue `message` as the next part of the streaming response, without waiting."""
        self._queue(message)
        if self._writer is None and not self._is_closed:
            self._writer = asyncio.create_task(self._write_stream())

    def can_send(self, size: int) -> bool:
        """Return whether `size` bytes may be sent: the response is open, has little unsent data
        and, for a large message, the node's buffers have capacity.
        """
        has_memory = size <= SMALL_REPLY_BYTES or self._buffers.has_capacity.is_set()
        return has_memory and self._unsent_bytes <= PART_BYTES and not self._is_closed

    async def wait_for_capacity(self, size: int) -> None:
        while not self.can_send(size):
            if self.can_send(0):  # only the node's shared buffers are full
                await self._buffers.has_capacity.wait()
            else:
                self._has_drained.clear()
                await self._has_drained.wait()

    def _queue(self, message: bytes) -> None:
        if not self._is_closed:
            self._unsent.append(message)
            self._add_unsent(len(message))

    async def _write_message(self, message: bytes) -> None:
        await self._write(message)
        self._add_unsent(-len(message))

    async def _write_stream(self) -> None:
        try:
            while self._unsent:
                await self._write_message(self._unsent.popleft())
        except ConnectionError:
            self.evict()
        finally:
            self._writer = None

    async def _flush(self) -> None:
        """Wait until the queued messages are sent. Raise TimeoutError if the client is too slow."""
        if self._writer is not None:
            await asyncio.wait_for(self._writer, TRANSFER_SECONDS)

    async def _write_promptly(self, data: bytes) -> None:
        async with asyncio.timeout(TRANSFER_SECONDS):
            await self._write(data)

    async def _write(self, data: bytes | bytearray) -> None:
        await self._response.prepare(self._request)
        self._start_stall_timer()
        try:
            await self._response.write(data)
        finally:
            self._stall_timer.cancel()

    def _start_stall_timer(self) -> None:
        self._stall_timer = asyncio.get_running_loop().call_later(STALL_SECONDS, self._stalled)

    def _stalled(self) -> None:
        if self._buffers.has_capacity.is_set():
            self._start_stall_timer()
        else:
            self.evict()

    # --- Memory ---

    def _add_unsent(self, size: int) -> None:
        self._unsent_bytes += size
        if self.can_send(0):
            self._has_drained.set()
        self._account()

    def _set_received(self, size: int) -> None:
        self._received_bytes = size
        self._account()

    def _account(self) -> None:
        size = 0 if self._is_closed else self._received_bytes + self._unsent_bytes
        held, self._held_bytes = self._held_bytes, size
        self._buffers.resize(self, held, size)

    def evict(self) -> None:
        """Abort the connection to free its memory, which cancels the request's handler."""
        self.close()
        if self._request.transport is not None:
            self._request.transport.abort()

    def close(self) -> None:
        """Stop sending, and stop counting the buffers against the node's limit. Idempotent."""
        self._is_closed = True
        self._unsent.clear()
        if self._writer is not None:
            self._writer.cancel()
        self._account()
