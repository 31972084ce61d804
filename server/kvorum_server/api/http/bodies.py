"""Reads request bodies up to a size limit.

aiohttp's own decompression is off, because it also inflates the bodies that no handler reads.
"""

import asyncio
import zlib

from aiohttp import web
from aiohttp.http import HttpProcessingError

from kvorum_server.api.http.api_calls import PART_BYTES
from kvorum_server.api.http.requests import check_connected
from kvorum_server.transport.http2.messages import WINDOW_BITS, Inflater

UNSUPPORTED_ENCODINGS = ("br", "zstd", "compress")
"""The values of Content-Encoding that are rejected. Unknown values are ignored, because some
clients send their character set in that header.
"""


class InvalidBody(Exception):
    """A request body cannot be decoded."""


class BodyTooLarge(Exception):
    """A request body exceeds its limit, before or after decompression."""


class BodyReader:
    """Reads and decompresses at most `bytes_max` bytes of the body of `request`."""

    def __init__(self, request: web.Request, bytes_max: int) -> None:
        self._request = request
        self._content = request.content
        self._bytes_max = bytes_max
        self._received_bytes = self._returned_bytes = 0
        self._encoding = request.headers.get("Content-Encoding", "").lower()
        encoding = self._encoding.encode(errors="replace")
        self._inflater = Inflater(encoding) if encoding in WINDOW_BITS else None

    def restart_limit(self) -> None:
        """Allow another `bytes_max` bytes, for the next message of a request stream."""
        self._received_bytes = self._returned_bytes = 0
        if self._inflater is not None:
            self._inflater.members = 1  # restarts the limit on gzip members too

    async def read_all(self) -> bytes:
        """Return the whole body. Raise like :meth:`read`."""
        body = bytearray()
        while part := await self.read():
            body += part
        return bytes(body)

    async def read(self) -> bytes:
        """Return the next part, or ``b""`` at the end. Raise BodyTooLarge or InvalidBody."""
        if self._encoding in UNSUPPORTED_ENCODINGS:
            raise InvalidBody(f"Content-Encoding {self._encoding!r} is not supported; use gzip")
        try:
            part = await self._decode()
        except web.RequestPayloadError, HttpProcessingError, zlib.error:
            raise InvalidBody(
                "the body does not match its Content-Encoding or Transfer-Encoding header; correct "
                "or remove the header"
            ) from None
        self._returned_bytes += len(part)
        if self._returned_bytes > self._bytes_max:
            raise BodyTooLarge
        if not part:
            check_connected(self._request)  # a disconnect can arrive only after the whole body
        return part

    async def _decode(self) -> bytes:
        inflater = self._inflater
        if inflater is None:
            return await self._content.read(PART_BYTES)
        await asyncio.sleep(0)  # inflating a buffered body must not block the event loop
        while not (part := inflater.read(PART_BYTES)):
            data = await self._content.read(PART_BYTES)
            if not data:
                inflater.finish()
                break
            inflater.feed(data)
            self._received_bytes += len(data)
            # Empty blocks produce no output. Incompressible data grows slightly.
            if self._received_bytes > self._bytes_max + PART_BYTES:
                raise BodyTooLarge
        return part
