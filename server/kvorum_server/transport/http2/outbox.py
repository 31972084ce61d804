"""Limits the memory that the unsent replies of one HTTP/2 connection use.

The HTTP/2 library (the *engine*) queues any amount of data. A sender must therefore check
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
"""A stream with more queued bytes than this accepts no further message."""
PROGRESS_BYTES_MIN: Final = 8 << 10
"""The minimum number of bytes that shows that a client is still reading its replies.

A stream makes progress if one WINDOW_UPDATE from the client grants at least this many bytes. A
connection makes progress if the server sends at least this many reply bytes in one second.
"""


class Outbox:
    """The unsent bytes of one connection, and the streams that wait to send more."""

    def __init__(self, engine: Engine, budget: ReplyBudget, wake: Callable[[], None]) -> None:
        self._engine = engine
        self._budget = budget
        self._wake = wake
        self.is_flush_due = False
        """Whether a write to the socket is already scheduled."""
        self.unsent_bytes = 0
        self.is_penalized = False
        """Whether a call was recently reset because the client stopped reading. The connection then
        has a stricter limit for large replies.
        """
        self._is_backlogged = False
        self._waiting: dict[int, int] = {}
        """The size of the next message of each stream that waits for capacity, in waiting order."""
        self._blocked: dict[int, int] = {}
        """Likewise, for the streams that wait for a larger flow control window."""
        self._unread_checks: dict[int, int] = {}
        """For each stream, how many :meth:`find_stalled` checks in a row found it *blocked*: with
        unsent data and a closed flow control window.
        """
        self._stalled: dict[int, int] = {}
        """The unsent bytes of each stream that two consecutive checks found blocked."""
        self._stalled_bytes = 0

    def detach(self) -> None:
        """Stop requesting flushes, because the transport has closed."""
        self._wake = _no_transport

    def added(self, size: int) -> None:
        self.unsent_bytes += size
        self._budget.unsent_bytes += size
        self.request_flush()

    def request_flush(self) -> None:
        if not self.is_flush_due:
            self.is_flush_due = True
            self._wake()

    def flushed(self, unsent_bytes: int) -> None:
        """Record that `unsent_bytes` remain after a socket write."""
        self._budget.unsent_bytes += unsent_bytes - self.unsent_bytes
        self.unsent_bytes = unsent_bytes
        if self._is_backlogged != (unsent_bytes > 0):
            self._is_backlogged = unsent_bytes > 0
            self._budget.backlogged_connections += 1 if self._is_backlogged else -1

    def admits(self, size: int) -> bool:
        """Return whether the connection's and the node's limits allow a message of `size` bytes."""
        if not self._budget.is_within_share(self.unsent_bytes - self._stalled_bytes):
            return False
        is_small = size <= SMALL_REPLY_BYTES
        return is_small or self._budget.admits_large_reply(self.unsent_bytes, self.is_penalized)

    def has_headroom(self) -> bool:
        """Return whether the limits allow another small response.

        A small response may use twice the connection's share, so that it is not blocked by
        streaming calls that fill the normal share.
        """
        used_bytes = self.unsent_bytes - self._stalled_bytes
        return not self._budget.is_full and self._budget.is_within_share(used_bytes // 2)

    def has_capacity(self, stream_id: int, size: int) -> bool:
        return self.admits(size) and self._engine.queued_body_size(stream_id) <= STREAM_BYTES_MAX

    def wait(self, stream_id: int, size: int) -> None:
        """Make :meth:`take_writable` return `stream_id` once it may send `size` bytes."""
        self._waiting[stream_id] = size
        self.request_flush()

    def take_writable(self) -> list[int]:
        """Remove and return the waiting streams that now have capacity."""
        if not self._waiting:
            return []
        writable: list[int] = []
        blocked: list[int] = []
        budget = self._budget
        planned = self.unsent_bytes
        for stream_id, size in self._waiting.items():
            if not budget.is_within_share(planned - self._stalled_bytes):
                break
            if self._engine.queued_body_size(stream_id) > STREAM_BYTES_MAX:
                # With an open window, a later write drains the queue, so the stream keeps waiting.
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
        """Record that the client has enlarged the window of `stream_id` by `increment` bytes."""
        if stream_id in self._blocked:
            self._waiting[stream_id] = self._blocked.pop(stream_id)
        if increment >= PROGRESS_BYTES_MIN:
            self._stalled_bytes -= self._stalled.pop(stream_id, 0)
            self._unread_checks.pop(stream_id, None)
        elif stream_id in self._stalled:
            # The stream stays stalled, but `increment` of its queued bytes can now be sent.
            released = min(increment, self._stalled[stream_id])
            self._stalled[stream_id] -= released
            self._stalled_bytes -= released

    def windows_changed(self) -> None:
        """Retry the blocked streams after a SETTINGS frame, which may have enlarged windows."""
        self._waiting.update(self._blocked)
        self._blocked.clear()

    def forget(self, stream_id: int) -> None:
        if self._waiting or self._blocked or self._unread_checks:
            self.window_opened(stream_id, PROGRESS_BYTES_MIN)  # clears its stall and block
            self._waiting.pop(stream_id, None)

    def find_stalled(self, stream_ids: Iterable[int], checks: int) -> list[int]:
        """Run one check, and return the streams found blocked more than `checks` times in a row."""
        before = self._unread_checks
        self._unread_checks = {}
        self._stalled = {}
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

        The caller must first fetch all pending output with the engine's ``data_to_send``,
        because this method does not see queued headers or trailers.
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
