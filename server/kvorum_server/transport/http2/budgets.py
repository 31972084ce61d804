"""The memory that all HTTP/2 connections of a node may use for requests and replies."""

from typing import Final, Protocol

from kvorum_server.transport.http2.messages import (
    MESSAGE_BYTES_MAX,
    decompress,
    overloaded,
    too_large,
)

REQUEST_BYTES_MAX: Final = 64 << 20
SLOW_REQUEST_SECONDS: Final = 2.0
"""The number of seconds after which a request that still holds memory counts as slow. When the node
exceeds its memory limit for requests, it aborts slow requests first.
"""

INFLATED_BYTES_PER_TICK: Final = 2 * MESSAGE_BYTES_MAX
"""The number of bytes that the node may produce per timer tick by decompressing requests. The limit
exists because decompression blocks the event loop, and a small request can expand a thousandfold.
"""
FREE_INFLATION_FACTOR: Final = 16
"""The compression ratio up to which a request is exempt from the node's limit on decompressed bytes
per timer tick.
"""
FREE_INFLATED_BYTES: Final = 64 << 10
"""The decompressed size, in bytes, up to which a request is exempt from the node's limit on
decompressed bytes per timer tick.
"""
INFLATION_FACTOR_MAX: Final = 1032
"""The highest possible ratio of decompressed size to compressed size in the deflate format."""

SMALL_REPLY_BYTES: Final = 16 << 10


class PendingRequest(Protocol):
    """A gRPC call whose request counts against the node's memory limit for requests. The call can
    be aborted to free that memory.
    """

    def evict(self) -> None:
        """End the call with a "node is overloaded" error, and release its memory."""
        ...


class RequestBudget:
    """Limits the memory that a node uses to buffer requests until their handlers read them.

    It also limits how many request bytes are decompressed per timer tick.
    """

    def __init__(self, bytes_max: int = REQUEST_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self._started_at: dict[PendingRequest, float] = {}
        """The time, in seconds, at which each request began to hold memory; oldest first."""
        self._inflatable_bytes = INFLATED_BYTES_PER_TICK

    def grow(self, request: PendingRequest, added_bytes: int, now: float) -> None:
        """Add `added_bytes` to the memory used by `request`. If all requests together then exceed
        the memory limit, abort requests with a "node is overloaded" error to free memory.

        Requests that have held memory for at least ``SLOW_REQUEST_SECONDS`` are aborted first,
        oldest first. If that does not free enough, `request` itself is aborted.
        """
        self.used_bytes += added_bytes
        self._started_at.setdefault(request, now)
        while self.used_bytes > self.bytes_max and request in self._started_at:
            oldest, started_at = next(iter(self._started_at.items()))
            # Aborting slow requests keeps stalled clients from locking others out. If no request is
            # slow, aborting the growing one lets the others complete.
            (oldest if now - started_at >= SLOW_REQUEST_SECONDS else request).evict()

    def release(self, request: PendingRequest, held_bytes: int) -> None:
        """Subtract `held_bytes`, the memory that the call `request` was using, from the node's
        total for requests, and stop tracking the call.
        """
        self.used_bytes -= held_bytes
        del self._started_at[request]

    def inflate(self, data: bytes, encoding: bytes) -> bytes:
        """Decompress the gRPC message `data`. Raise BadRequest if it is invalid or exceeds the
        limits on decompressed bytes.
        """
        allowed = max(
            self._inflatable_bytes, FREE_INFLATION_FACTOR * len(data), FREE_INFLATED_BYTES
        )
        limit = min(allowed, MESSAGE_BYTES_MAX)
        # Charge the worst case first, because invalid data may fail only at its end.
        charged = min(limit, INFLATION_FACTOR_MAX * len(data))
        self._inflatable_bytes -= charged
        message = decompress(data, encoding, limit)
        if message is None:
            raise too_large() if limit == MESSAGE_BYTES_MAX else overloaded("compressed requests")
        self._inflatable_bytes += charged - len(message)
        return message

    def tick(self) -> None:
        """Reset the limit on how many request bytes the node may decompress. The server calls this
        on every timer tick.
        """
        self._inflatable_bytes = INFLATED_BYTES_PER_TICK


class ReplyBudget:
    """Limits the memory that a node uses for HTTP/2 responses that it has not yet sent to clients.

    ``limit`` applies to the unsent bytes of all HTTP/2 connections together:

    - At the limit, large responses and stream messages must wait until memory is freed.
    - Above twice the limit, the server closes the connection that has the most unsent bytes.

    `bytes_max` is the node's memory for unsent replies in all protocols. ``limit`` is at most half
    of `bytes_max`, and shrinks when other protocols use that memory.
    """

    def __init__(self, *, bytes_max: int, connection_bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._connection_bytes_max = connection_bytes_max
        self.limit = bytes_max // 2
        self.unsent_bytes = 0
        """The unsent bytes of all HTTP/2 connections."""
        self.backlogged_connections = 0

    def set_frame_bytes(self, frame_bytes: int) -> None:
        """Recompute the memory limit for unsent HTTP/2 replies.

        `frame_bytes` is the memory that unsent replies currently use in the node's other protocol,
        kvorum's own frame protocol. Both protocols share one budget, so a higher value leaves less
        for HTTP/2.
        """
        self.limit = max((self._bytes_max - frame_bytes) // 2, self._bytes_max // 8)

    @property
    def is_full(self) -> bool:
        """Whether the unsent replies have reached their memory limit, so that large ones
        must wait.
        """
        return self.unsent_bytes >= self.limit

    @property
    def is_exceeded(self) -> bool:
        """Whether the unsent responses of all HTTP/2 connections together exceed the hard memory
        limit, which is ``2 * limit``. If so, the server must close the connection that has the most
        unsent bytes.
        """
        return self.unsent_bytes > 2 * self.limit

    def admits_large_reply(self, connection_bytes: int, is_penalized: bool) -> bool:
        """Return whether the node has enough memory to queue a reply of more than 16 KiB on a
        connection that already has `connection_bytes` unsent bytes.

        `is_penalized` is true if the client recently failed to read its replies. Such a client gets
        a stricter limit.
        """
        # Slow clients must not delay fast ones. A client that keeps up with its replies may
        # therefore queue another one until the node's total reaches 125% of the limit.
        may_use_reserve = connection_bytes <= SMALL_REPLY_BYTES and not is_penalized
        reserve = self.limit // 4 if may_use_reserve else 0
        return self.unsent_bytes < self.limit + reserve

    def is_within_share(self, connection_bytes: int) -> bool:
        """Return whether a connection that has `connection_bytes` unsent bytes is below its fair
        share of the node's memory for replies, and may therefore queue another reply.
        """
        share = self.limit // (self.backlogged_connections + 1)
        return connection_bytes < min(share, self._connection_bytes_max)
