"""The gRPC wire format above HTTP/2: length-prefixed messages, timeouts and trailers."""

import struct
import zlib
from typing import Final
from urllib.parse import quote

from kvorum_server.transport.status import ERROR_KEY, Metadata, Status

type Headers = list[tuple[bytes, bytes]]

PREFIX_BYTES: Final = 5
PREFIX: Final = struct.Struct(">BI")
"""Precedes each message: whether it is compressed, and its length."""

# This exceeds the limit for clients, because other nodes may send larger messages.
MESSAGE_BYTES_MAX: Final = 16 << 20
"""The maximum size in bytes of a received gRPC message, both before and after decompression."""

RESPONSE_HEADERS: Final[Headers] = [(b":status", b"200"), (b"content-type", b"application/grpc")]
OK_TRAILERS: Final[Headers] = [(b"grpc-status", b"0")]

STATUS_MESSAGE_BYTES_MAX: Final = 2000
"""The length at which ``grpc-message`` is truncated. Even if percent-encoding triples it, the text
fits in the 8 KiB of metadata that clients accept by default.
"""
UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")

WINDOW_BITS: Final = {b"gzip": 16 + zlib.MAX_WBITS, b"deflate": zlib.MAX_WBITS}
"""The ``wbits`` argument of zlib, by the name of the compression in ``grpc-encoding``."""

MEMBERS_MAX: Final = 256
"""The most gzip members in one request. An empty member costs CPU time but produces no output, so
the limit on the decompressed size does not cover it.
"""
INFLATE_STEP_BYTES: Final = 16 << 10

UNIT_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
TIMEOUT_DIGITS_MAX: Final = 18
"""The gRPC specification allows only 8 digits in ``grpc-timeout``, but some clients send more."""


class BadRequest(Exception):
    """A request violates the gRPC protocol or a limit, so its call ends with ``status``.

    `code` is the name of kvorum's error code, which is sent in the trailing metadata.
    """

    def __init__(self, status: Status, message: str, code: str = "MALFORMED") -> None:
        super().__init__(message)
        self.status = status
        self.metadata: Metadata = [(ERROR_KEY, code)]


def overloaded(resource: str) -> BadRequest:
    message = f"the node is overloaded with {resource}; try again shortly"
    return BadRequest(Status.RESOURCE_EXHAUSTED, message, "BUSY")


def too_large() -> BadRequest:
    message = f"the request message is larger than {MESSAGE_BYTES_MAX} bytes; send less data"
    return BadRequest(Status.RESOURCE_EXHAUSTED, message, "LIMIT_EXCEEDED")


def parse_timeout(value: bytes) -> float:
    """Return the seconds in a ``grpc-timeout`` header. Raise BadRequest if it is malformed.

    >>> parse_timeout(b"250m"), parse_timeout(b"2M")
    (0.25, 120.0)
    """
    digits = value[:-1]
    unit = UNIT_SECONDS.get(value[-1:])
    if unit is None or not digits.isdigit() or len(digits) > TIMEOUT_DIGITS_MAX:
        message = f"grpc-timeout is {value[:40]!r}; it must be an integer and a unit, such as 500m"
        raise BadRequest(Status.INTERNAL, message)
    return int(digits) * unit


def trailers_for(status: Status, message: str, metadata: Metadata) -> Headers:
    """Return the HTTP/2 trailers that end a gRPC call.

    >>> trailers_for(Status.NOT_FOUND, "no café", ())
    [(b'grpc-status', b'5'), (b'grpc-message', b'no caf%C3%A9')]
    """
    trailers = [(b"grpc-status", str(status.value).encode())]
    # Cutting may split a character, and HTTP/2 forbids whitespace around a header value.
    text = message.encode(errors="replace")[:STATUS_MESSAGE_BYTES_MAX].decode(errors="ignore")
    if text := text.strip():
        trailers.append((b"grpc-message", quote(text, UNESCAPED).encode()))
    return trailers + [(key.encode(), value.encode()) for key, value in metadata]


def decompress(data: bytes, encoding: bytes, bytes_max: int) -> bytes | None:
    """Return the gRPC message `data` decompressed, or None if the result exceeds `bytes_max` bytes.
    Raise BadRequest if `encoding` names no supported compression, or if `data` is invalid.
    """
    if encoding in (b"", b"identity"):
        raise BadRequest(Status.INTERNAL, "a message is compressed, but grpc-encoding is not set")
    if encoding not in WINDOW_BITS:
        error = BadRequest(
            Status.UNIMPLEMENTED, f"compression {encoding[:40]!r} is not supported; use gzip"
        )
        error.metadata = [*error.metadata, ("grpc-accept-encoding", "identity,deflate,gzip")]
        raise error
    inflater = Inflater(encoding)
    message = bytearray()
    try:
        # In steps, because zlib copies the remaining input at the end of each member.
        for start in range(0, len(data), INFLATE_STEP_BYTES):
            inflater.feed(data[start : start + INFLATE_STEP_BYTES])
            # One byte more than the limit shows that the message exceeds it.
            while part := inflater.read(bytes_max + 1 - len(message)):
                message += part
                if len(message) > bytes_max:
                    return None
        inflater.finish()
    except zlib.error:
        raise BadRequest(
            Status.INTERNAL,
            f"cannot decompress a request message: it is not valid {encoding.decode()} data",
        ) from None
    return bytes(message)


class Inflater:
    """Decompresses a deflate stream or a series of gzip members. Invalid data raises zlib.error."""

    def __init__(self, encoding: bytes) -> None:
        self._encoding = encoding
        self._member = zlib.decompressobj(WINDOW_BITS[encoding])
        self._input = b""
        self.members = 1

    def feed(self, data: bytes) -> None:
        self._input += data

    def read(self, bytes_max: int) -> bytes:
        """Return up to `bytes_max` bytes, or ``b""`` if more input is needed."""
        while True:
            member = self._member
            if not member.eof:
                part = member.decompress(self._input, bytes_max)
                self._input = member.unused_data or member.unconsumed_tail
                if part:
                    return part
            if not (member.eof and self._input):
                return b""
            if self._encoding != b"gzip" or self.members >= MEMBERS_MAX:
                raise zlib.error("the compressed data has trailing bytes")
            self.members += 1
            self._member = zlib.decompressobj(WINDOW_BITS[self._encoding])

    def finish(self) -> None:
        if not self._member.eof:
            raise zlib.error("the compressed data is truncated")
