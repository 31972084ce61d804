"""One call of etcd's API over HTTP, with JSON messages."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from aiohttp import HttpVersion11, web
from google.protobuf.message import Message

from kvorum_proto.command_pb2 import Error
from kvorum_server.api.backend.statuses import HTTP_STATUSES, REQUEST_TOO_LARGE, Failure
from kvorum_server.api.etcd.errors import EtcdError, failure_of_rejection, kvorum_failure
from kvorum_server.api.etcd.json_messages import (
    ObjectSplitter,
    encode_response,
    invalid_json,
    parse_request,
)
from kvorum_server.api.http.api_calls import (
    PART_BYTES,
    TRANSFER_SECONDS,
    HttpExchange,
    SharedBuffers,
)
from kvorum_server.api.http.bodies import BodyReader, BodyTooLarge, InvalidBody
from kvorum_server.transport.http2.call import CallCounts
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

HEADERS: Final = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}
QUICK_MESSAGE_BYTES: Final = 512
"""The size of the largest response message that is converted to JSON immediately.

Larger messages are converted one part at a time, so that they do not block the event loop.
"""


def json_response(document: object, status: int = HTTPStatus.OK) -> web.Response:
    return web.Response(body=_compact(document), status=status, headers=HEADERS)


def error_response(failure: Failure, request: web.Request, *, is_stream: bool) -> web.Response:
    """Return `failure` in etcd's format, which differs for methods that stream their responses."""
    if is_stream:
        body = _stream_error(failure)
        response = web.Response(body=body, status=_http_status(failure), headers=HEADERS)
        if request.version == HttpVersion11:  # the etcd client of Patroni needs chunked streams
            response.enable_chunked_encoding()
        return response
    document = {"error": failure.message, "message": failure.message, "code": failure.status.value}
    return json_response(document, _http_status(failure))


def _stream_error(failure: Failure) -> bytes:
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
    """The message types of a method, and the maximum size of one JSON request."""

    request: type[Message]
    response: type[Message]
    has_request_stream: bool
    has_response_stream: bool
    request_bytes_max: int


class JsonExchange(HttpExchange):
    """The ``etcd.context.Exchange`` of a call whose requests and responses are JSON. `recheck`
    returns an error if the caller is no longer authorized.
    """

    has_message = False

    def __init__(
        self,
        request: web.Request,
        signature: Signature,
        caller: RemoteCaller,
        buffers: SharedBuffers,
        recheck: Callable[[], Error | None],
        *,
        counts: CallCounts,
    ) -> None:
        super().__init__(request, buffers, HEADERS)
        self.caller = caller
        self._recheck = recheck
        self._counts = counts
        self._signature = signature
        self._splitter = ObjectSplitter(signature.request_bytes_max)
        # The last part of a message may also contain the start of the next message.
        self._body = BodyReader(request, signature.request_bytes_max + PART_BYTES)
        self._has_read = False

    # --- Request ---

    async def read(self) -> bytes | None:
        """Return the next request as protobuf, or None at the end of the body. Raise EtcdError if
        the request is invalid.
        """
        if self._signature.has_request_stream:
            await asyncio.sleep(0)  # a buffered body must not block the event loop
            self._body.restart_limit()
            text = await self._read_object()
        else:
            text = None if self._has_read else await self._read_only_object()
            self._has_read = True
        if text is None:
            return None
        message = parse_request(self._signature.request, text).SerializeToString()
        self._counts.received_bytes += len(message)
        return message

    async def _read_only_object(self) -> bytes:
        try:
            async with asyncio.timeout(TRANSFER_SECONDS):
                text = await self._read_object()
                if text is not None and await self._read_object() is not None:
                    raise invalid_json(
                        "this method accepts one object, but the request body has several JSON "
                        "objects; send each object in its own request"
                    )
        except TimeoutError:
            reason = f"the request body did not arrive within {TRANSFER_SECONDS:g} s; send it again"
            raise EtcdError(kvorum_failure(Status.DEADLINE_EXCEEDED, reason)) from None
        # The credentials may have become invalid while the body was arriving.
        if error := self._recheck():
            raise EtcdError(failure_of_rejection(error, self.caller))
        return text or b"{}"  # an empty body is an empty request

    async def _read_object(self) -> bytes | None:
        while (text := self._splitter.take()) is None:
            try:
                data = await self._body.read()
            except BodyTooLarge:
                raise EtcdError(REQUEST_TOO_LARGE) from None
            except InvalidBody as error:
                raise invalid_json(str(error)) from None
            if not data and self._splitter.buffered_bytes:
                raise invalid_json(
                    "the request body ends in the middle of an object, so it is not complete "
                    "JSON; check for a missing closing brace"
                )
            if not data:
                break
            self._splitter.feed(data)
            self._set_received(self._splitter.buffered_bytes)
        self._set_received(self._splitter.buffered_bytes)
        return text

    def time_remaining(self) -> float | None:
        """An HTTP request has no deadline."""
        return None

    # --- Response ---

    def post(self, message: bytes, /) -> None:
        """Queue the protobuf response `message`. It is converted to JSON when it is sent."""
        self._counts.sent_bytes += len(message)
        if self._signature.has_response_stream:
            super().post(message)
        else:
            self._queue(message)

    def respond(self, message: bytes, /) -> None:
        self.post(message)

    async def finish(self, failure: Failure | None) -> web.StreamResponse:
        """Send the queued messages and then any `failure`. Return the response for aiohttp."""
        try:
            await self._flush()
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
            # A short first part is the whole message.
            if len(part) < PART_BYTES and not self._response.prepared:
                return web.Response(body=part, headers=HEADERS)
            await self._write_promptly(part)
        return self._response

    async def _write_message(self, message: bytes) -> None:
        """Send the protobuf response `message` as one line of JSON in one HTTP chunk, because
        clients such as etcd3gw parse each chunk separately.
        """
        line = bytearray(b'{"result":')
        held_bytes = len(message)
        async for part in self._encode(message):
            line += part
            held_bytes += len(part)
            self._add_unsent(len(part))
        line += b"}\n"
        await self._write(line)
        self._add_unsent(-held_bytes)

    async def _encode(self, message: bytes) -> AsyncIterator[bytes]:
        """Yield `message` as JSON. Every part except the last has at least PART_BYTES bytes."""
        texts = encode_response(self._signature.response.FromString(message))
        if len(message) <= QUICK_MESSAGE_BYTES:
            yield "".join(texts).encode()
            return
        while len(part := await self._buffers.next_part(texts)) >= PART_BYTES:
            yield part
        yield part
