"""The client side of exactly-once writes.

A client has one session with each Raft group that it writes to. A command gets the session's next
sequence number when it is first sent, and keeps that number for every retry. The group stores each
result under that number, so it answers a duplicate without applying the command again.

Each command also carries the number `acknowledged_below`. The group can discard the results of all
commands with lower numbers. A command that the client has abandoned counts as acknowledged too, so
the group rejects a delayed copy of that command.

In all methods, `now` is a monotonic time in seconds.
"""


class ClientSession:
    """A client's session with one Raft group. It numbers the client's writes, so that the group can
    detect a retried write and apply it only once.
    """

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
        self, identifier: int, *, idle_ms: int, window: int, now: float, principal: int = 0
    ) -> None:
        assert identifier > 0, "0 is not a valid session"
        assert window > 0, "a session without a window could send nothing"
        self.identifier = identifier
        self.principal = principal
        """The numeric id of the authenticated user. The client writes this id into each command of
        the session, so that the receiving node does not have to modify the command.
        """
        self.used_at = now
        self.expired = False
        self._idle = idle_ms / 1000
        self._window = window
        self._next = 1
        self._low = 1
        self._waiting: set[int] = set()

    @property
    def acknowledged_below(self) -> int:
        """The lowest sequence number among this session's writes that still await a response.

        If there are no such writes, this is the number that the next write will get.
        """
        low, upper, waiting = self._low, self._next, self._waiting
        while low < upper and low not in waiting:
            low += 1
        self._low = low
        return low

    @property
    def waiting(self) -> int:
        """The number of writes in this client session that still await a response."""
        return len(self._waiting)

    def usable(self, now: float) -> bool:
        """Return whether this client session is far enough from expiry to be used for new writes.

        This check does not apply to a retried write, which always keeps its original session.
        """
        # The Raft group measures idle time on the leader's clock, which can run ahead of the
        # client's (by at most one election timeout per iteration of the leader's main loop). Use
        # only half of the idle timeout as a safety margin. `used_at` is the time at which the
        # client sent the last write that got a response.
        return not self.expired and now - self.used_at < self._idle / 2

    def has_capacity(self) -> bool:
        """Return whether the session's limit of unacknowledged commands allows another command."""
        return self._next - self._low < self._window or (
            self._next - self.acknowledged_below < self._window
        )

    def take(self) -> int:
        """Return the next sequence number of this session, for a new command. The number counts as
        unacknowledged until it is passed to the `finish` method.
        """
        assert self.has_capacity(), "the window is full"
        sequence = self._next
        self._next = sequence + 1
        self._waiting.add(sequence)
        return sequence

    def finish(self, sequence: int) -> None:
        """Record that the client has finished with the write numbered `sequence` in this session,
        and will not retry it.
        """
        assert 0 < sequence < self._next, "a sequence that was never taken"
        self._waiting.discard(sequence)

    def answered(self, sequence: int, sent_at: float) -> None:
        """Record that the command with the number `sequence` got a response. This proves that the
        session had not expired at `sent_at`, the time at which the command was sent.
        """
        self.finish(sequence)
        if sent_at > self.used_at:
            self.used_at = sent_at
