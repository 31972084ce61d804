"""One call of etcd's API over HTTP, with JSON messages."""

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import web
from aiohttp.http import HttpProcessingError
from google.protobuf.message import Message

from kvorum_server.etcd.errors import EtcdError, Failure, kvorum_failure
from kvorum_server.etcd.json_messages import (
    ObjectSplitter,
    encode_response,
    invalid_json,
    parse_request,
)
from kvorum_server.transport.http2.budgets import RequestBudget
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

HEADERS: Final = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}
PART_BYTES: Final = 64 << 10
"""How much is read or encoded at a time, and how much a stream may queue before it must wait."""
TRANSFER_SECONDS: Final = 30.0
"""The time for a client to send a request, or to read a part of the response to a finished call."""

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


def error_response(failure: Failure) -> web.Response:
    """Return the HTTP response with which etcd's gateway reports `failure`."""
    document = {"error": failure.message, "message": failure.message, "code": failure.status.value}
    return json_response(document, _http_status(failure))


def _stream_error(failure: Failure) -> bytes:
    """Encode `failure` as the final JSON line of a streaming response. This is needed when the HTTP
    status has already been sent.
    """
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


class JsonExchange:
    """Reads the JSON requests and writes the JSON responses of one etcd API call over HTTP.

    It implements ``Exchange``. Its buffers count against the memory limit `budget`.

    Create it in the request's handler, and call :meth:`close` before the handler returns.
    """

    def __init__(
        self,
        request: web.Request,
        signature: Signature,
        caller: RemoteCaller,
        budget: RequestBudget,
    ) -> None:
        self.caller = caller
        self._request = request
        self._signature = signature
        self._budget = budget
        self._splitter = ObjectSplitter(signature.request_bytes_max)
        self._has_read = False
        self._response = web.StreamResponse(headers=HEADERS)
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._held_bytes = 0
        self._is_closed = False
        self._writer: asyncio.Task[None] | None = None
        """The task that sends the messages of a response stream, while there are any."""
        self._has_capacity = asyncio.Event()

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
        """Return whether the client has read enough for another message to be queued."""
        return self._unsent_bytes <= PART_BYTES

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until the client has read enough for another message to be queued."""
        while not self.can_send(size):
            self._has_capacity.clear()
            await self._has_capacity.wait()

    async def finish(self, failure: Failure | None) -> web.StreamResponse:
        """Complete the HTTP response: send the queued messages, followed by the error `failure` if
        there is one. Return the response object for aiohttp.
        """
        try:
            if self._writer is not None:
                await asyncio.wait_for(self._writer, TRANSFER_SECONDS)
            if failure is not None and not self._response.prepared:
                return error_response(failure)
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
                message = self._unsent.popleft()
                # Clients such as etcd3gw parse each HTTP chunk on its own, so write whole lines.
                line = b'{"result":%s}\n' % b"".join([one async for one in self._encode(message)])
                self._add_unsent(len(line) - len(message))
                await self._write(line)
                self._add_unsent(-len(line))
        except ConnectionError:
            self.evict()
        finally:
            self._writer = None

    async def _encode(self, message: bytes) -> AsyncIterator[bytes]:
        """Convert the serialized protobuf response `message` to JSON, and yield it in chunks. Every
        chunk except the last has at least PART_BYTES bytes.
        """
        part = bytearray()
        for text in encode_response(self._signature.response.FromString(message)):
            part += text.encode()
            if len(part) >= PART_BYTES:
                yield bytes(part)
                part.clear()
                await asyncio.sleep(0)
        yield bytes(part)

    async def _write_promptly(self, data: bytes) -> None:
        async with asyncio.timeout(TRANSFER_SECONDS):
            await self._write(data)

    async def _write(self, data: bytes) -> None:
        await self._response.prepare(self._request)
        await self._response.write(data)

    # --- Memory ---

    def _add_unsent(self, size: int) -> None:
        self._unsent_bytes += size
        if self.can_send(0):
            self._has_capacity.set()
        self._account()

    def _account(self) -> None:
        """Update this call's share of the node's memory limit for requests. If the limit is
        exceeded, this call or another one may be aborted.
        """
        size = 0 if self._is_closed else self._splitter.buffered_bytes + self._unsent_bytes
        held, self._held_bytes = self._held_bytes, size
        if size < held:
            self._budget.release(self, held)
            held = 0
        if size > held:
            self._budget.grow(self, size - held, asyncio.get_running_loop().time())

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
        if self._writer is not None:
            self._writer.cancel()
        self._account()
