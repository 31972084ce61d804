"""One call of etcd's API over HTTP, with JSON messages."""

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError
from google.protobuf.message import Message

from kvorum_server.etcd.errors import EtcdError, Failure, kvorum_failure
from kvorum_server.etcd.json_messages import (
    ObjectSplitter,
    encode_response,
    invalid_json,
    parse_request,
)
from kvorum_server.transport.http2.budgets import SMALL_REPLY_BYTES, RequestBudget
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

HEADERS: Final = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}
PART_BYTES: Final = 64 << 10
"""How much is read or encoded at a time, and how much a stream may queue before it must wait."""
TRANSFER_SECONDS: Final = 30.0
"""The time for a client to send a request, or to read a part of the response to a finished call."""
STALL_SECONDS: Final = 5.0
"""While memory is scarce, a client that takes this long to read one message is disconnected."""
QUICK_MESSAGE_BYTES: Final = 512
"""A message of at most this size is encoded without waiting for other calls."""

HTTP_STATUSES: Final[Mapping[Status, HTTPStatus]] = {
    Status.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Status.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Status.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Status.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Status.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Status.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Status.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Status.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Status.ABORTED: HTTPStatus.CONFLICT,
    Status.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Status.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Status.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Status.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


def json_response(document: object, status: int = HTTPStatus.OK) -> web.Response:
    """Return an HTTP response whose body is `document` as compact JSON."""
    return web.Response(body=_compact(document), status=status, headers=HEADERS)


def error_response(failure: Failure, request: web.Request, *, is_stream: bool) -> web.Response:
    """Return the HTTP response that reports the error `failure` for `request`, in etcd's format.
    `is_stream` selects the format for methods that stream their responses.
    """
    if is_stream:
        body, status = _stream_error(failure), _http_status(failure)
        response = web.Response(body=body, status=status, headers=HEADERS)
        if request.version == HttpVersion11:  # Patroni reads a stream only if it is chunked
            response.enable_chunked_encoding()
        return response
    document = {"error": failure.message, "message": failure.message, "code": failure.status.value}
    return json_response(document, _http_status(failure))


def _stream_error(failure: Failure) -> bytes:
    """Encode `failure` as the final JSON line of a streaming response."""
    status = _http_status(failure)
    error = {
        "grpc_code": failure.status.value,
        "http_code": status.value,
        "message": failure.message,
        "http_status": status.phrase,
    }
    return _compact({"error": error}) + b"\n"


def _http_status(failure: Failure) -> HTTPStatus:
    return HTTP_STATUSES.get(failure.status, HTTPStatus.INTERNAL_SERVER_ERROR)


def _compact(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


@dataclass(frozen=True, slots=True)
class Signature:
    """The request and response types of an etcd API method, and the maximum size of one JSON
    request.
    """

    request: type[Message]
    response: type[Message]
    has_request_stream: bool
    has_response_stream: bool
    request_bytes_max: int


class SharedBuffers:
    """Limits the memory and the encoding work of all etcd API calls that a node serves as JSON.

    Above a quarter of `bytes_max`, large streamed messages wait, because encoding them needs more
    memory. Above `bytes_max`, calls are aborted.
    """

    def __init__(self, bytes_max: int) -> None:
        self.budget = RequestBudget(bytes_max)
        self.has_capacity = asyncio.Event()
        self.has_capacity.set()
        self._encoding = asyncio.Lock()

    def resize(self, call: "JsonExchange", old_bytes: int, new_bytes: int) -> None:
        """Record that `call` now buffers `new_bytes` instead of `old_bytes`. If the memory limit is
        exceeded, abort this call or a slower one.
        """
        if new_bytes < old_bytes:
            self.budget.release(call, old_bytes)
            old_bytes = 0
        if new_bytes > old_bytes:
            self.budget.grow(call, new_bytes - old_bytes, asyncio.get_running_loop().time())
        if self.budget.used_bytes > self.budget.bytes_max // 4:
            self.has_capacity.clear()
        else:
            self.has_capacity.set()

    async def next_part(self, texts: Iterator[str]) -> bytes:
        """Return at least PART_BYTES from the lazy JSON encoder `texts`, or less at its end.

        Only one call encodes in each event loop iteration, so that many cannot stall the node.
        """
        async with self._encoding:
            part = bytearray()
            while len(part) < PART_BYTES and (text := next(texts, None)) is not None:
                part += text.encode()
            await asyncio.sleep(0)
        return bytes(part)


class JsonExchange:
    """Reads the JSON requests and writes the JSON responses of one etcd API call over HTTP.

    It implements ``Exchange``. Its buffers count against the memory limit of `buffers`.

    Create it in the request's handler, and call :meth:`close` before the handler returns.
    """

    def __init__(
        self,
        request: web.Request,
        signature: Signature,
        caller: RemoteCaller,
        buffers: SharedBuffers,
    ) -> None:
        self.caller = caller
        self._request = request
        self._signature = signature
        self._buffers = buffers
        self._splitter = ObjectSplitter(signature.request_bytes_max)
        self._has_read = False
        self._response = web.StreamResponse(headers=HEADERS)
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._held_bytes = 0
        self._is_closed = False
        self._writer: asyncio.Task[None] | None = None
        """The task that sends the messages of a response stream, while there are any."""
        self._has_drained = asyncio.Event()
        self._stall_timer: asyncio.TimerHandle

    # --- Request ---

    async def read(self) -> bytes | None:
        """Return the next request as protobuf, or None at the end of the body. Raise EtcdError if
        the request is invalid.
        """
        if self._signature.has_request_stream:
            await asyncio.sleep(0)  # a buffered body must not block the event loop
            text = await self._read_object()
        else:
            text = None if self._has_read else await self._read_only_object()
            self._has_read = True
        if text is None:
            return None
        return parse_request(self._signature.request, text).SerializeToString()

    async def _read_only_object(self) -> bytes:
        try:
            async with asyncio.timeout(TRANSFER_SECONDS):
                text = await self._read_object()
                if text is not None and await self._read_object() is not None:
                    raise invalid_json("this method accepts one object, but the body has several")
        except TimeoutError:
            reason = f"the request body did not arrive within {TRANSFER_SECONDS:g} s; send it again"
            raise EtcdError(kvorum_failure(Status.DEADLINE_EXCEEDED, reason)) from None
        return text or b"{}"

    async def _read_object(self) -> bytes | None:
        while (text := self._splitter.take()) is None:
            try:
                data = await self._request.content.read(PART_BYTES)
            except (web.RequestPayloadError, HttpProcessingError):
                raise invalid_json("the body does not match its HTTP encoding headers") from None
            if not data and self._splitter.buffered_bytes:
                raise invalid_json("the body ends in the middle of an object")
            if not data:
                break
            self._splitter.feed(data)
            self._account()
        self._account()
        return text

    def time_remaining(self) -> float | None:
        """Return None, because an HTTP request has no deadline."""
        return None

    # --- Response ---

    def post(self, message: bytes, /) -> None:
        """Queue the protobuf response `message`. It is converted to JSON when it is sent."""
        if self._is_closed:
            return
        self._unsent.append(message)
        self._add_unsent(len(message))
        if self._signature.has_response_stream and self._writer is None:
            self._writer = asyncio.create_task(self._write_stream())

    def can_send(self, size: int) -> bool:
        """Return whether the call and the node have capacity for a response of `size` bytes."""
        has_memory = size <= SMALL_REPLY_BYTES or self._buffers.has_capacity.is_set()
        return has_memory and self._unsent_bytes <= PART_BYTES and not self._is_closed

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until a response message of `size` bytes may be queued."""
        while not self.can_send(size):
            if self.can_send(0):
                await self._buffers.has_capacity.wait()
            else:
                self._has_drained.clear()
                await self._has_drained.wait()

    async def finish(self, failure: Failure | None) -> web.StreamResponse:
        """Complete the HTTP response: send the queued messages, followed by the error `failure` if
        there is one. Return the response object for aiohttp.
        """
        try:
            if self._writer is not None:
                await asyncio.wait_for(self._writer, TRANSFER_SECONDS)
            if failure is not None and not self._response.prepared:
                is_stream = self._signature.has_response_stream
                return error_response(failure, self._request, is_stream=is_stream)
            if failure is not None:
                await self._write_promptly(_stream_error(failure))
            elif self._unsent:
                return await self._write_only_message()
        except TimeoutError:
            self.evict()
        return self._response

    async def _write_only_message(self) -> web.StreamResponse:
        async for part in self._encode(self._unsent[0]):
            if len(part) < PART_BYTES and not self._response.prepared:
                return web.Response(body=part, headers=HEADERS)
            await self._write_promptly(part)
        return self._response

    async def _write_stream(self) -> None:
        try:
            while self._unsent:
                await self._write_line(self._unsent.popleft())
        except ConnectionError:
            self.evict()
        finally:
            self._writer = None

    async def _write_line(self, message: bytes) -> None:
        """Send the protobuf response `message` as one line of JSON in one HTTP chunk, because
        clients such as etcd3gw parse each chunk separately.
        """
        line, held_bytes = bytearray(b'{"result":'), len(message)
        async for part in self._encode(message):
            line += part
            held_bytes += len(part)
            self._add_unsent(len(part))
        line += b"}\n"
        await self._write(line)
        self._add_unsent(-held_bytes)

    async def _encode(self, message: bytes) -> AsyncIterator[bytes]:
        """Convert the serialized protobuf response `message` to JSON, and yield it in chunks. Every
        chunk except the last has at least PART_BYTES bytes.
        """
        texts = encode_response(self._signature.response.FromString(message))
        if len(message) <= QUICK_MESSAGE_BYTES:
            yield "".join(texts).encode()
            return
        while len(part := await self._buffers.next_part(texts)) >= PART_BYTES:
            yield part
        yield part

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

    def _account(self) -> None:
        size = 0 if self._is_closed else self._splitter.buffered_bytes + self._unsent_bytes
        held, self._held_bytes = self._held_bytes, size
        self._buffers.resize(self, held, size)

    def evict(self) -> None:
        """Abort this call's HTTP connection to free its memory. This cancels the request's
        handler.
        """
        self.close()
        if self._request.transport is not None:
            self._request.transport.abort()

    def close(self) -> None:
        """Stop sending this call's HTTP response, and stop counting its buffers against the node's
        memory limit. Idempotent.
        """
        self._is_closed = True
        self._unsent.clear()
        if self._writer is not None:
            self._writer.cancel()
        self._account()
