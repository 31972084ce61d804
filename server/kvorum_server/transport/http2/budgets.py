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
"""A request that holds memory for this long is evicted first when memory is short."""

INFLATED_BYTES_PER_TICK: Final = 2 * MESSAGE_BYTES_MAX
"""The decompressed bytes that all requests may produce per ``connection.TICK_SECONDS``.
Decompression blocks the event loop, and a small request can expand a thousandfold.
"""
FREE_INFLATION_FACTOR: Final = 16
"""A request with at most this compression ratio is exempt from INFLATED_BYTES_PER_TICK."""
FREE_INFLATED_BYTES: Final = 64 << 10
"""A request with at most this decompressed size is also exempt."""
INFLATION_FACTOR_MAX: Final = 1032
"""The highest possible ratio of decompressed size to compressed size in the deflate format."""

SMALL_REPLY_BYTES: Final = 16 << 10
"""A reply above this size is *large*, and must also pass ``ReplyBudget.admits_large_reply``."""


class PendingRequest(Protocol):
    """A call that holds memory of the ``RequestBudget``."""

    def evict(self) -> None:
        """End the call with a "node is overloaded" error, and release its memory."""
        ...


class RequestBudget:
    """Limits the memory that a node uses to buffer requests until their handlers read them.

    It also enforces ``INFLATED_BYTES_PER_TICK``.
    """

    def __init__(self, bytes_max: int = REQUEST_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self._started_at: dict[PendingRequest, float] = {}
        """The time, in seconds, at which each request began to hold memory; oldest first."""
        self._inflatable_bytes = INFLATED_BYTES_PER_TICK

    def grow(self, request: PendingRequest, added_bytes: int, now: float) -> None:
        """Count `added_bytes` more for `request`, and evict requests while over the limit."""
        self.used_bytes += added_bytes
        self._started_at.setdefault(request, now)
        while self.used_bytes > self.bytes_max and request in self._started_at:
            oldest, started_at = next(iter(self._started_at.items()))
            if now - started_at >= SLOW_REQUEST_SECONDS:
                oldest.evict()  # so that stalled clients cannot lock others out
            else:
                request.evict()  # so that the others can complete

    def release(self, request: PendingRequest, held_bytes: int) -> None:
        self.used_bytes -= held_bytes
        del self._started_at[request]

    def inflate(self, data: bytes, encoding: bytes) -> bytes:
        """Decompress a gRPC message. Raise BadRequest if it is invalid or exceeds a limit."""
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
        self._inflatable_bytes = INFLATED_BYTES_PER_TICK


class ReplyBudget:
    """Limits the memory that a node uses for HTTP/2 responses that it has not yet sent to clients.

    ``limit`` applies to the unsent bytes of all HTTP/2 connections together:

    - At the limit, large replies must wait until memory is freed, except for a small reserve.
    - Above twice the limit, the server closes the connection that has the most unsent bytes.

    `bytes_max` is the node's memory for unsent replies in all protocols. ``limit`` is at most half
    of `bytes_max`, and shrinks to as little as an eighth when other protocols use that memory.
    `connection_bytes_max` caps one connection's share of ``limit``.
    """

    def __init__(self, *, bytes_max: int, connection_bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._connection_bytes_max = connection_bytes_max
        self.limit = bytes_max // 2
        self.unsent_bytes = 0
        self.backlogged_connections = 0
        """The number of connections that had unsent bytes after their last write."""

    def set_frame_bytes(self, frame_bytes: int) -> None:
        """Adapt ``limit`` to `frame_bytes`, the unsent replies of the frame protocol."""
        self.limit = max((self._bytes_max - frame_bytes) // 2, self._bytes_max // 8)

    @property
    def is_full(self) -> bool:
        return self.unsent_bytes >= self.limit

    @property
    def is_exceeded(self) -> bool:
        return self.unsent_bytes > 2 * self.limit

    def admits_large_reply(self, connection_bytes: int, is_penalized: bool) -> bool:
        """Return whether a connection with `connection_bytes` unsent may queue a large reply.

        `is_penalized` is true if the client recently failed to read its replies.
        """
        # Slow clients must not delay fast ones. A client that keeps up with its replies may
        # therefore queue another one until the node's total reaches 125% of the limit.
        may_use_reserve = connection_bytes <= SMALL_REPLY_BYTES and not is_penalized
        reserve = self.limit // 4 if may_use_reserve else 0
        return self.unsent_bytes < self.limit + reserve

    def is_within_share(self, connection_bytes: int) -> bool:
        """Return whether `connection_bytes` of unsent replies are below a connection's share."""
        # The extra share is for a connection that has no backlog yet.
        share = self.limit // (self.backlogged_connections + 1)
        return connection_bytes < min(share, self._connection_bytes_max)
