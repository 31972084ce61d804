"""Limits the memory that the unsent replies of one HTTP/2 connection use.

The HTTP/2 library queues any amount of data. A sender must therefore check
:meth:`Outbox.has_capacity` first, and wait if there is no capacity.

Unsent bytes are limited per stream, per connection and per node. A stream whose client has stopped
reading is *stalled*. Its unsent bytes count against the node's limit but not against the
connection's limit, so that the other calls on the connection can continue.
"""

from collections.abc import Callable, Iterable
from typing import Final

from kvorum_server.transport.http2.budgets import SMALL_REPLY_BYTES, ReplyBudget
from kvorum_server.transport.http2.engine import Engine, EngineError

STREAM_BYTES_MAX: Final = 64 << 10
"""A stream with more than this in its queue accepts no further message."""
PROGRESS_BYTES_MIN: Final = 8 << 10
"""The minimum number of bytes that shows that a client is still reading its replies.

A stream makes progress if one WINDOW_UPDATE from the client grants at least this many bytes. A
connection makes progress if the server sends at least this many reply bytes in one second.
"""


class Outbox:
    """Tracks how many bytes an HTTP/2 connection has not sent yet, and which of its streams are
    waiting until they may send more.
    """

    def __init__(self, engine: Engine, budget: ReplyBudget, wake: Callable[[], None]) -> None:
        self._engine = engine
        self._budget = budget
        self._wake = wake
        self.is_flush_due = False
        self.unsent_bytes = 0
        self.is_penalized = False
        """Whether the server recently reset a call on this connection because the client stopped
        reading. Such a connection gets a stricter memory limit for large replies.
        """
        self._is_backlogged = False
        self._waiting: dict[int, int] = {}
        """The streams that are waiting for send capacity, in the order in which they will be
        resumed. Maps each stream id to the size in bytes of the stream's next message.
        """
        self._blocked: dict[int, int] = {}
        """The streams that cannot send until the client enlarges their flow control window. Maps
        each stream id to the size in bytes of the stream's next message.
        """
        self._unread_checks: dict[int, int] = {}
        """Maps a stream id to the number of consecutive periodic checks in which flow control was
        blocking that stream's data.
        """
        self._stalled: dict[int, int] = {}
        self._stalled_bytes = 0

    def detach(self) -> None:
        """Stop requesting flushes, because the transport has closed."""
        self._wake = _no_transport

    def added(self, size: int) -> None:
        """Record that `size` bytes were queued for sending on this connection, and
        request a flush.
        """
        self.unsent_bytes += size
        self._budget.unsent_bytes += size
        if not self.is_flush_due:
            self.is_flush_due = True
            self._wake()

    def flushed(self, unsent_bytes: int) -> None:
        """Record that the connection still has `unsent_bytes` bytes to send after a
        socket write.
        """
        self._budget.unsent_bytes += unsent_bytes - self.unsent_bytes
        self.unsent_bytes = unsent_bytes
        if self._is_backlogged != (unsent_bytes > 0):
            self._is_backlogged = unsent_bytes > 0
            self._budget.backlogged_connections += 1 if self._is_backlogged else -1

    def admits(self, size: int) -> bool:
        """Return whether the memory limits for unsent replies allow this connection to queue a
        message of `size` bytes.
        """
        return self._budget.is_within_share(self.unsent_bytes - self._stalled_bytes) and (
            size <= SMALL_REPLY_BYTES
            or self._budget.admits_large_reply(self.unsent_bytes, self.is_penalized)
        )

    def has_headroom(self) -> bool:
        """Return whether the memory limits allow this connection to queue another small response.

        For a small response, the connection's limit on total unsent bytes is doubled. Streaming
        calls that fill the normal limit therefore do not block small responses.
        """
        used_bytes = self.unsent_bytes - self._stalled_bytes
        return not self._budget.is_full and self._budget.is_within_share(used_bytes // 2)

    def has_capacity(self, stream_id: int, size: int) -> bool:
        """Return whether the HTTP/2 stream `stream_id` may queue a message of `size` bytes. The
        node, the connection and the stream must each be within their limit on unsent data.
        """
        return self.admits(size) and self._engine.queued_body_size(stream_id) <= STREAM_BYTES_MAX

    def wait(self, stream_id: int, size: int) -> None:
        """Record that the HTTP/2 stream `stream_id` is waiting to send `size` bytes. Once the
        connection has capacity for these bytes, :meth:`take_writable` returns the stream's id.
        """
        self._waiting[stream_id] = size
        self.added(0)

    def take_writable(self) -> list[int]:
        """Return the ids of the streams that were waiting for send capacity and now have it, and
        remove them from the waiting list.
        """
        if not self._waiting:
            return []
        writable: list[int] = []
        blocked: list[int] = []
        budget, planned = self._budget, self.unsent_bytes
        for stream_id, size in self._waiting.items():
            if not budget.is_within_share(planned - self._stalled_bytes):
                break
            if self._engine.queued_body_size(stream_id) > STREAM_BYTES_MAX:
                if self._is_window_closed(stream_id):
                    blocked.append(stream_id)
            elif size <= SMALL_REPLY_BYTES or budget.admits_large_reply(planned, self.is_penalized):
                writable.append(stream_id)
                planned += size
        for stream_id in blocked:
            self._blocked[stream_id] = self._waiting.pop(stream_id)
        for stream_id in writable:
            del self._waiting[stream_id]
        return writable

    def window_opened(self, stream_id: int, increment: int) -> None:
        """Record that the client has enlarged the HTTP/2 flow control window of stream `stream_id`
        by `increment` bytes.
        """
        if stream_id in self._blocked:
            self._waiting[stream_id] = self._blocked.pop(stream_id)
        if increment >= PROGRESS_BYTES_MIN:
            self._stalled_bytes -= self._stalled.pop(stream_id, 0)
            self._unread_checks.pop(stream_id, None)
        elif stream_id in self._stalled:
            # The total of a stalled stream must not exceed what is still queued.
            released = min(increment, self._stalled[stream_id])
            self._stalled[stream_id] -= released
            self._stalled_bytes -= released

    def windows_changed(self) -> None:
        """Let the streams that flow control has blocked try to send again. Call this after an
        HTTP/2 SETTINGS frame, which may have enlarged their flow control windows.
        """
        self._waiting.update(self._blocked)
        self._blocked.clear()

    def forget(self, stream_id: int) -> None:
        """Stop tracking the closed HTTP/2 stream `stream_id`, which may have been
        waiting to send.
        """
        if self._waiting or self._blocked or self._unread_checks:
            self.window_opened(stream_id, PROGRESS_BYTES_MIN)
            self._waiting.pop(stream_id, None)

    def find_stalled(self, stream_ids: Iterable[int], checks: int) -> list[int]:
        """Return the streams in `stream_ids` whose client has stopped reading. A stream counts if
        flow control has blocked its data in more than `checks` consecutive runs of this method.
        """
        before, self._unread_checks, self._stalled = self._unread_checks, {}, {}
        if self._engine.queued_body_size():
            for stream_id in stream_ids:
                size = self._engine.queued_body_size(stream_id)
                if size and self._is_window_closed(stream_id):
                    self._unread_checks[stream_id] = before.get(stream_id, 0) + 1
                    if stream_id in before:
                        self._stalled[stream_id] = size
        self._stalled_bytes = sum(self._stalled.values())
        return [stream_id for stream_id, count in self._unread_checks.items() if count > checks]

    def is_sent(self, stream_id: int) -> bool:
        """Return whether the whole response of the finished call on `stream_id` has been sent.

        The caller must first fetch all pending output with the HTTP/2 library's ``data_to_send``.
        """
        # Even after the last byte of the body, the engine needs an open window to send trailers.
        is_open = self._engine.remote_window_size > 0 and not self._is_window_closed(stream_id)
        return is_open and not self._engine.queued_body_size(stream_id)

    def _is_window_closed(self, stream_id: int) -> bool:
        try:
            return self._engine.stream_remote_window_size(stream_id) <= 0
        except EngineError:  # the stream has just been closed
            return False


def _no_transport() -> None:
    """Ignore a request to flush."""
