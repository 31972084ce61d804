"""Prefetches the rows for the next queries of a queue, so that disk reads do not block them."""

from kvorum_proto.command_pb2 import Query, Result
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.state_machine import RunningPrefetch, RunningScan
from kvorum_server.storage.time_slice import TimeSlice
from kvorum_server.types import DiskRead


class ReadAhead:
    """Runs queries with prefetched rows.

    If an entry is applied after the prefetch has started, the rows are ignored. Reading them has
    still filled the caches of the engine and the operating system.
    """

    def __init__(self, replica: ReplicaBase) -> None:
        self._replica = replica
        self._prefetch: RunningPrefetch | None = None
        self._applied_index = 0
        self.queries_left = 0
        """The number of queries that run before the prefetch is released."""
        self.has_waited = False
        """Whether the latest prefetch has needed a thread to read from the disk."""

    def start(self, queries: list[Query]) -> None:
        """Start a prefetch for `queries`, which are the next to run."""
        self._prefetch = self._replica.machine.prefetch(queries)
        self._applied_index = self._replica.applied[0]
        self.queries_left = len(queries)
        self.has_waited = False

    def advance(self, time_slice: TimeSlice, reads: list[DiskRead]) -> bool:
        """Continue the prefetch, and return whether the next query may run."""
        prefetch = self._prefetch
        if prefetch is None:
            return True
        is_complete = prefetch.advance(time_slice, reads)
        self.has_waited = prefetch.has_waited
        return is_complete

    def is_waiting(self) -> bool:
        """Return whether the queue must wait for ``events.RowsRead``."""
        return self._prefetch is not None and self._prefetch.is_waiting()

    def read(self, query: Query, last_index: int) -> Result | RunningScan:
        """Call ``StateMachine.read``, with the prefetched rows if they are still valid."""
        replica = self._replica
        prefetch = self._prefetch
        if self.queries_left > 1:
            self.queries_left -= 1
        else:
            self.clear()
        if prefetch is None or self._applied_index != replica.applied[0]:
            return replica.machine.read(query, replica.log_time, last_index)
        prefetch.attach()
        outcome = replica.machine.read(query, replica.log_time, last_index)
        prefetch.detach()
        return outcome

    def clear(self) -> None:
        self._prefetch = None
        self.queries_left = 0
