"""A sans-I/O stream: it receives frames and queues outgoing items.

Producers never wait for a write. When the transport has accepted the previous frames, the driver
writes all queued items, so frames get larger under load instead of more numerous. Producers must
bound the queue.

Nodes drive streams with asyncio tasks (``stream_tasks.py``); the simulator uses virtual time.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import ClassVar, Generic, TypeVar

Item = TypeVar("Item")


class QueuedStream(ABC, Generic[Item]):
    """The base class of a bidirectional stream that queues its outgoing messages until they can be
    written to the connection.
    """

    __slots__ = ("_is_write_requested", "_items", "is_closed", "waiting_bytes", "wake")

    batches_writes: ClassVar[bool] = True
    """Whether the stream delays writing until the next event loop iteration, so that messages
    queued in the meantime are sent together.
    """

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._is_write_requested = False
        self.waiting_bytes = 0
        self.is_closed = False
        """Whether new items are dropped. Queued items are still written."""
        self.wake: Callable[[], None] = _no_driver
        """Called when there is something to write, or when the stream is closed."""

    # --- Outgoing queue ---

    def put(self, item: Item, size: int) -> None:
        """Add `item`, an outgoing message of about `size` bytes, to the stream's send queue.
        Discard the message if the stream is closed.
        """
        if not self.is_closed:
            self._items.append(item)
            self.waiting_bytes += size
            self.wake()

    def request_write(self) -> None:
        """Wake the stream's writer task even if the send queue is empty. The task then calls
        :meth:`frames` to get the data to send.
        """
        if not self.is_closed:
            self._is_write_requested = True
            self.wake()

    def detach(self) -> None:
        """Forget the writer, which would form a reference cycle with this stream."""
        self.wake = _no_driver

    def close(self) -> None:
        """Close the stream after the queued items have been written."""
        self.is_closed = True
        self.wake()

    @property
    def is_due(self) -> bool:
        """Whether the stream's writer has work: items are queued, or :meth:`request_write` was
        called.
        """
        return bool(self._items) or self._is_write_requested

    def take(self) -> list[Item]:
        """Remove all outgoing messages from the stream's send queue, and return them."""
        items, self._items = self._items, []
        self.waiting_bytes = 0
        self._is_write_requested = False
        return items

    # --- Called by the driver ---

    @abstractmethod
    def receive(self, data: bytes) -> None:
        """Handle `data`, one message received from the peer. If this method raises an exception,
        the stream ends.
        """

    def receive_end(self) -> None:
        """Close the stream, because the peer has finished sending (a half-close)."""
        self.close()

    @abstractmethod
    def frames(self) -> Iterable[bytes]:
        """Empty the stream's send queue, and return its contents as serialized messages. The result
        may be a lazy iterator.
        """

    def written(self) -> None:
        """Do nothing. Subclasses override this to react after queued frames have been written."""


def _no_driver() -> None:
    """Do nothing. This is a stream's wake-up callback until a task starts writing its output."""
