"""Reads the body of a REST request from the client, and sends the response."""

import asyncio
from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web

from kvorum import InvalidRequest
from kvorum_server.api.http.api_calls import (
    PART_BYTES,
    TRANSFER_SECONDS,
    HttpExchange,
    SharedBuffers,
)
from kvorum_server.api.http.bodies import BodyReader, BodyTooLarge, InvalidBody
from kvorum_server.api.rest.errors import HEADERS, RestError

EVENT_HEADERS = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
"""``X-Accel-Buffering`` stops an nginx proxy from buffering the events."""


class RestExchange(HttpExchange):
    def __init__(self, request: web.Request, buffers: SharedBuffers) -> None:
        super().__init__(request, buffers, HEADERS)
        self.is_streaming = False

    async def read_value(self, bytes_max: int) -> bytes:
        """Return the request body, whatever its content type. Raise RestError if it exceeds
        `bytes_max` or arrives too slowly, and InvalidRequest if it is malformed.
        """
        body = bytearray()
        reader = BodyReader(self._request, bytes_max)
        try:
            if (self._request.content_length or 0) > bytes_max:
                raise BodyTooLarge
            async with asyncio.timeout(TRANSFER_SECONDS):
                while part := await reader.read():
                    body += part
                    self._set_received(len(body))
        except TimeoutError:
            reason = f"the request body did not arrive within {TRANSFER_SECONDS:g} s; send it again"
            raise RestError(HTTPStatus.REQUEST_TIMEOUT, "REQUEST_TIMEOUT", reason) from None
        except InvalidBody as error:
            raise InvalidRequest(str(error)) from None
        except BodyTooLarge:
            reason = f"the value exceeds {bytes_max} bytes (value_bytes_max); store a smaller value"
            raise RestError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "LIMIT_EXCEEDED", reason) from None
        if self._is_closed:
            raise ConnectionResetError(
                "the node aborted the request because its HTTP buffers reached their memory limit"
            )
        return bytes(body)

    async def respond(self, body: bytes, headers: Mapping[str, str]) -> web.StreamResponse:
        """Send `body` with status 200 and `headers`. Abort the connection if the client stalls."""
        if len(body) <= PART_BYTES or self._request.method == "HEAD":
            return web.Response(body=body, headers={**HEADERS, **headers})
        self._response.headers.update(headers)
        self._response.content_length = len(body)
        self._add_unsent(len(body))
        try:
            for start in range(0, len(body), PART_BYTES):
                await self._write_promptly(body[start : start + PART_BYTES])
        except TimeoutError:
            self.evict()
        return self._response

    def start_events(self) -> None:
        """Make the response a stream of server-sent events, which :meth:`post` then sends."""
        self._response.headers.update(EVENT_HEADERS)
        self.is_streaming = True

    async def end_events(self, last_event: bytes) -> web.StreamResponse:
        """Send the queued events and then `last_event`. Return the response object for aiohttp."""
        self.post(last_event)
        try:
            await self._flush()
        except TimeoutError:
            self.evict()
        return self._response
