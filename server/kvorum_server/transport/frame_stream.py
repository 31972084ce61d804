"""A sans-I/O stream: it receives frames and queues outgoing items.

Producers never wait for a write. While the transport's buffer is full, items stay queued, and the
driver later writes them together. Producers must bound the queue.

The *driver* connects a stream to its transport. Nodes use asyncio tasks (``stream_tasks.py``); the
simulator uses virtual time.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable


class QueuedStream[Item](ABC):
    __slots__ = ("_is_write_requested", "_items", "is_closed", "waiting_bytes", "wake")

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._is_write_requested = False
        self.waiting_bytes = 0
        """The approximate size of the queued items."""
        self.is_closed = False
        """Whether new items are dropped. Queued items are still written."""
        self.wake: Callable[[], None] = _no_driver
        """Called when there is something to write, or when the stream is closed."""

    # --- Outgoing queue ---

    def put(self, item: Item, size: int) -> None:
        if not self.is_closed:
            self.queue(item, size)
            self.wake()

    def queue(self, item: Item, size: int) -> None:
        """Like :meth:`put`, but the caller must call ``wake``, so that items can share a frame."""
        if not self.is_closed:
            self._items.append(item)
            self.waiting_bytes += size

    def request_write(self) -> None:
        """Make the driver call :meth:`frames` even if the queue is empty."""
        if not self.is_closed:
            self._is_write_requested = True
            self.wake()

    def detach(self) -> None:
        """Forget the driver, which would form a reference cycle with this stream."""
        self.wake = _no_driver

    def close(self) -> None:
        """Close the stream after the queued items have been written."""
        self.is_closed = True
        self.wake()

    @property
    def is_due(self) -> bool:
        """Whether the driver must call :meth:`frames`."""
        return bool(self._items) or self._is_write_requested

    def take(self) -> list[Item]:
        items, self._items = self._items, []
        self.waiting_bytes = 0
        self._is_write_requested = False
        return items

    # --- Called by the driver ---

    @abstractmethod
    def receive(self, data: bytes) -> None:
        """Handle one frame from the peer. An exception ends the stream."""

    def receive_end(self) -> None:
        """Called when the peer has finished sending (a half-close)."""
        self.close()

    @abstractmethod
    def frames(self) -> Iterable[bytes]:
        """Empty the queue, and return its items as frames, possibly lazily."""

    def written(self) -> None:  # noqa: B027 - overriding it is optional
        """Called after the frames have been written."""


def _no_driver() -> None:
    """Ignore a wake-up."""
