"""The client side of exactly-once writes.

A client has one session with each group that it writes to. A command gets the session's next
sequence number when it is first sent, and keeps that number for every retry. The only exception is
a retry after a rejection that proves that the command had no effect.

Each command also carries the number `acknowledged_below`. The group can discard the results of all
commands with lower numbers. A command that the client has abandoned counts as acknowledged too, so
the group rejects a delayed copy of that command. The session's window limits how far new numbers
may run ahead of `acknowledged_below`.

Sequence numbers do not start at 1, because a cluster that returns to a disk snapshot gives the same
session id to a second client. With different numbers, neither client can get the other's stored
result. The one with the lower numbers gets STALE_SEQUENCE, and opens another session.

In all methods, `now` is a monotonic time in seconds.
"""


def first_sequence(log_time: int) -> int:
    """Return the first sequence number of a session that was opened at `log_time`. Close times get
    distant numbers (Knuth's multiplicative hash).

    >>> [first_sequence(log_time) for log_time in (0, 1, 2)]
    [1, 2654435762, 1013904227]
    """
    return 1 + log_time * 2_654_435_761 % 2**32


class ClientSession:
    __slots__ = (
        "_idle",
        "_low",
        "_next",
        "_waiting",
        "_window",
        "expired",
        "identifier",
        "principal",
        "used_at",
    )

    def __init__(
        self,
        identifier: int,
        *,
        idle_ms: int,
        window: int,
        now: float,
        principal: int = 0,
        first: int = 1,
    ) -> None:
        assert identifier > 0, "0 is not a valid session"
        assert window > 0, "a session without a window could send nothing"
        self.identifier = identifier
        self.principal = principal
        """The id of the authenticated user. The client puts it into each command, so that the node
        does not have to modify the command.
        """
        self.used_at = now
        self.expired = False
        self._idle = idle_ms / 1000
        self._window = window
        self._next = first
        self._low = first
        """A lower bound of `acknowledged_below`. Reading that property updates the bound."""
        self._waiting: set[int] = set()

    @property
    def acknowledged_below(self) -> int:
        """The lowest sequence that awaits a response, or the next one if none does."""
        while self._low < self._next and self._low not in self._waiting:
            self._low += 1
        return self._low

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def usable(self, now: float) -> bool:
        """Return whether new writes may use this session. A retry keeps its original session."""
        # The group measures idle time on the leader's clock, which can run ahead of the
        # client's (by at most one election timeout per iteration of the leader's main loop). Use
        # only half of the idle timeout as a safety margin. `used_at` is the time at which the
        # client sent the last write that got a response.
        return not self.expired and now - self.used_at < self._idle / 2

    def has_capacity(self) -> bool:
        # The first test is a shortcut that usually avoids computing `acknowledged_below`.
        return self._next - self._low < self._window or (
            self._next - self.acknowledged_below < self._window
        )

    def take(self) -> int:
        """Return a new sequence, which is unacknowledged until `finish`."""
        assert self.has_capacity(), "the window is full"
        sequence = self._next
        self._next = sequence + 1
        self._waiting.add(sequence)
        return sequence

    def finish(self, sequence: int) -> None:
        """Record that the write with `sequence` will not be retried."""
        assert 0 < sequence < self._next, "a sequence that was never taken"
        self._waiting.discard(sequence)

    def answered(self, sequence: int, sent_at: float) -> None:
        """Record a response, which proves that the session was alive at the write's `sent_at`."""
        self.finish(sequence)
        if sent_at > self.used_at:
            self.used_at = sent_at
