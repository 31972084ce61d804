"""One stream without I/O: frames that arrive go in, what has gathered for the other side comes out.

Nobody waits for a write. Whoever has something to send puts it here and goes on; who drives the
stream writes *everything* that has gathered as soon as the transport has taken what went before. So
load makes frames bigger, not more. What may gather is bounded by the one who puts.

Nodes drive it with tasks of asyncio (``stream_tasks.py``), the simulator in virtual time.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import ClassVar, Generic, TypeVar

Item = TypeVar("Item")


class QueuedStream(ABC, Generic[Item]):
    """The stream, and the queue of what waits to be written to it."""

    __slots__ = ("_is_nudged", "_items", "is_closed", "waiting_bytes", "wake")

    gathers: ClassVar[bool] = True
    """Whether more may come within a turn that goes into the same frame."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._is_nudged = False
        self.waiting_bytes = 0
        self.is_closed = False
        """Whether it takes nothing more; what waits is still written."""
        self.wake: Callable[[], None] = _nobody
        """Called when there is something to write, or when the stream is closed."""

    # --- What is to be written ---

    def put(self, item: Item, size: int) -> None:
        """Queues an item of about ``size`` bytes; dropped when the stream is closed."""
        if not self.is_closed:
            self._items.append(item)
            self.waiting_bytes += size
            self.wake()

    def nudge(self) -> None:
        """Has :meth:`frames` called though nothing waits: it has something to say by itself."""
        if not self.is_closed:
            self._is_nudged = True
            self.wake()

    def close(self) -> None:
        """Ends the stream once what is queued has gone."""
        self.is_closed = True
        self.wake()

    @property
    def is_due(self) -> bool:
        """Whether there is something to write."""
        return bool(self._items) or self._is_nudged

    def take(self) -> list[Item]:
        """Everything that waits."""
        items, self._items = self._items, []
        self.waiting_bytes = 0
        self._is_nudged = False
        return items

    # --- What its driver calls ---

    @abstractmethod
    def receive(self, data: bytes) -> None:
        """A frame has arrived. What it raises ends the stream."""

    def receive_end(self) -> None:
        """The other side has ended its half: it sends nothing more."""
        self.close()

    @abstractmethod
    def frames(self) -> Iterable[bytes]:
        """Takes everything that waits; the frames to write for it, made one by one perhaps."""

    def written(self) -> None:
        """The transport has taken these frames."""


def _nobody() -> None:
    """Nobody drives the stream yet."""
