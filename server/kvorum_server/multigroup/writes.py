"""Tracks the writes to the write-ahead log that are not yet synced to disk, and the messages and
callbacks that wait for them.

The log records from one batch of events become one numbered Write. Messages and callbacks that
depend on those records are held here until the log writer reports, with an ``Appended`` event, that
the write is durable. Writes become durable in order.

A message can also depend on earlier records only, for example if it acknowledges entries that were
received before. If its batch has no records, such a message waits for the newest write in flight.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from kvorum_server.events import Write
from kvorum_server.replica.outbox import Outbox, SendAfterSync


@dataclass(slots=True)
class PendingWrite:
    """A write to the write-ahead log that is not durable yet, with the messages (``held``) and
    callbacks (``then``) that wait for it to become durable.
    """

    number: int
    held: list[SendAfterSync]
    then: list[Callable[[], None]]

    def __init__(
        self, number: int, held: list[SendAfterSync], then: list[Callable[[], None]]
    ) -> None:
        self.number = number
        self.held = held
        self.then = then


class Writes:
    """A node's writes to the write-ahead log that are not yet durable, oldest first."""

    def __init__(self) -> None:
        self._last = 0
        self._in_flight: deque[PendingWrite] = deque()

    def __bool__(self) -> bool:
        """Return whether any write is in flight."""
        return bool(self._in_flight)

    def begin(self, outbox: Outbox) -> Write | None:
        """Combine the records in `outbox` into one write for the write-ahead log. Return that write
        for the caller to perform, or None if there are no records.

        The messages and callbacks in `outbox` that need a durable write are kept until
        :meth:`confirm` is called.
        """
        if outbox.records:
            self._last += 1
            self._in_flight.append(PendingWrite(self._last, outbox.held, outbox.when_durable))
            return Write(self._last, tuple(outbox.records))
        if outbox.held or outbox.when_durable:
            assert self._in_flight, "held output needs a write in flight"
            self._in_flight[-1].held.extend(outbox.held)
            self._in_flight[-1].then.extend(outbox.when_durable)
        return None

    def confirm(self, number: int) -> Iterator[PendingWrite]:
        """Remove and yield, in order, the log writes up to the sequence number `number`, which are
        now durable.
        """
        while self._in_flight and self._in_flight[0].number <= number:
            yield self._in_flight.popleft()

    def check_invariants(self) -> None:
        """Raise AssertionError if the sequence numbers of the unsynced log writes have a gap."""
        numbers = [write.number for write in self._in_flight]
        assert numbers == list(range(self._last - len(numbers) + 1, self._last + 1))
