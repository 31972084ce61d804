"""A query that waits in a leader, and the interface of the queue or lock for which it waits."""

from abc import ABC, abstractmethod
from typing import NamedTuple

from kvorum_proto.command_pb2 import Query
from kvorum_server.auth.tokens import Identity
from kvorum_server.kv.machine import KvMachine


class Waiter:
    """Stores its query encoded, because the message would keep the client's frame in memory."""

    __slots__ = ("_query", "awaited", "connection", "identity", "is_waiting", "request", "serial")

    def __init__(
        self,
        connection: int,
        request: int,
        identity: Identity | None,
        query: Query,
        awaited: Awaited,
        serial: int,
    ) -> None:
        self.connection = connection
        self.request = request
        self.identity = identity
        self._query: bytes = query.SerializeToString()
        self.awaited = awaited
        self.serial = serial
        self.is_waiting = True

    def query(self) -> Query:
        return Query.FromString(self._query)


class Checked(NamedTuple):
    ready: list[Waiter]
    """The waiters that get `Awaited.ready_result` without a read index."""
    doubtful: list[Waiter]
    """The waiters that become linearizable queries."""
    has_locked: bool = False
    """Whether the end of a transaction may change the result."""


class Awaited(ABC):
    """A queue or a lock with waiters. Times are the node's monotonic milliseconds."""

    __slots__ = ("notice_ms", "ready_result", "size", "stem")

    def __init__(self, stem: bytes, ready_result: bytes, notice_ms: int) -> None:
        self.stem = stem
        self.ready_result = ready_result
        self.notice_ms = notice_ms
        """After this time, a client is notified that its query waits."""
        self.size = 0

    @abstractmethod
    def add(self, waiter: Waiter, query: Query) -> bool:
        """Add `waiter`, and return whether that requires a check."""

    @abstractmethod
    def remove(self, waiter: Waiter) -> None:
        """Remove `waiter`, whose wait has ended."""

    @abstractmethod
    def note(self, key: bytes, is_deleted: bool) -> bool:
        """Record a change of `key`, or of any key if that is empty. Return whether it requires a
        check.
        """

    @abstractmethod
    def check(self, partition: KvMachine, now: int, wall_ms: int) -> Checked:
        """Return the waiters whose wait ends. The caller removes them."""

    def time_left_ms(self, now: int, wall_ms: int) -> int | None:
        """Return the time until a check is due even without a change, or None."""
        return None
