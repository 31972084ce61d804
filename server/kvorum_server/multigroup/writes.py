"""Holds messages and callbacks until the writes to the write-ahead log before them are durable.

The records of one turn become one numbered Write. Writes become durable in order, which
``Appended`` events report.

A message can also depend on earlier records only, for example if it acknowledges entries that were
received before. If its turn has no records, such a message waits for the newest write in flight.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvorum_server.events import Write
from kvorum_server.replica.outbox import Outbox, SendAfterSync


@dataclass(slots=True)
class PendingWrite:
    """A write in flight, with the messages (``held``) and callbacks (``then``) that wait for it."""

    number: int
    held: list[SendAfterSync]
    then: list[Callable[[], None]]

    def __init__(
        self, number: int, held: list[SendAfterSync], then: list[Callable[[], None]]
    ) -> None:
        # Hand-written for speed: mypyc does not compile generated constructors.
        self.number = number
        self.held = held
        self.then = then


class Writes:
    """The writes in flight, oldest first."""

    def __init__(self) -> None:
        self._last = 0
        self._in_flight: list[PendingWrite] = []

    def __bool__(self) -> bool:
        return bool(self._in_flight)

    def begin(self, outbox: Outbox) -> Write | None:
        """Return the write for the records in `outbox`, or None if there are none.

        The messages and callbacks in `outbox` that need a sync are held until :meth:`confirm`.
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

    def confirm(self, number: int) -> list[PendingWrite]:
        """Remove and return the writes up to `number`, which are now durable."""
        writes = self._in_flight
        self._in_flight = [write for write in writes if write.number > number]
        return [write for write in writes if write.number <= number]

    def check_invariants(self) -> None:
        numbers = [write.number for write in self._in_flight]
        assert numbers == list(range(self._last - len(numbers) + 1, self._last + 1))
