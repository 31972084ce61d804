"""Fair-share limits on the client requests in flight on a node.

A request is in flight from its arrival until its reply. The number and total size of such requests
are limited, and connections share the limit:

- Below half of the limit every request is admitted, so a single client can run at full speed.
- Above half, a connection may not exceed its share. The share is ``limit / (n + 1)``, where n is
  the number of connections with requests in flight. The spare share leaves capacity for a new
  client.

The *backlog* consists of the requests in flight and those rejected earlier. A rejected request gets
a retry delay: roughly the time needed to serve the backlog. A larger backlog therefore spreads
retries over a longer time. The backlog shrinks with each reply and is reset when the node is idle.

Urgent requests (lease renewals) are admitted up to twice the limit, so that a flood does not make
other clients lose their locks.

The total size is an estimate. Each connection has a byte count, which grows by the size of each new
request and shrinks by the average size with each reply. The count returns to zero with the last
reply, so errors do not accumulate.

This module has no I/O and no clock. Shares are per connection, not per user. Cheap and expensive
requests count the same; ``replica/reads.py`` and ``replica/batching.py`` limit how much work a node
does at a time.
"""

from kvorum_server.replica.rejections import retry_after_ms

type Connection = int | str
"""An integer for a stream of kvorum's own protocol, or a string for a gRPC or HTTP connection."""


class InFlight:
    def __init__(self) -> None:
        self.requests = 0
        self.size_bytes = 0

    def shrink(self, requests: int) -> None:
        """Remove `requests` requests of average size."""
        assert requests <= self.requests, "more replies than requests in flight"
        self.size_bytes -= self.size_bytes * requests // self.requests
        self.requests -= requests


class FairShareLimiter:
    """The limits of one node.

    >>> shares = FairShareLimiter(requests_max=100, bytes_max=10_000)
    >>> [shares.take(1, 20, 200) for _ in range(4)]
    [True, True, True, False]
    >>> shares.take(2, 20, 200)
    True
    """

    def __init__(self, *, requests_max: int, bytes_max: int) -> None:
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self._usage_by_connection: dict[Connection, InFlight] = {}
        self._total = InFlight()
        self._rejected = InFlight()

    def take(
        self, connection: Connection, requests: int, size_bytes: int, *, urgent: bool = False
    ) -> bool:
        """Count new requests of `connection` as in flight, or return False if they do not fit."""
        fits_as_urgent = urgent and self._has_urgent_capacity(requests, size_bytes)
        if not (fits_as_urgent or self._has_capacity(connection, requests, size_bytes)):
            return False
        usage = self._usage_by_connection.get(connection)
        if usage is None:
            usage = self._usage_by_connection[connection] = InFlight()
        for counter in (usage, self._total):
            counter.requests += requests
            counter.size_bytes += size_bytes
        return True

    def _has_capacity(self, connection: Connection, requests: int, size_bytes: int) -> bool:
        total = self._total
        if total.requests * 2 < self._requests_max and total.size_bytes * 2 < self._bytes_max:
            return True
        if total.requests + requests > self._requests_max:
            return False
        if total.size_bytes + size_bytes > self._bytes_max:
            return False
        held = self._usage_by_connection.get(connection) or InFlight()
        share_count = len(self._usage_by_connection) + 1
        return (
            held.requests + requests <= self._requests_max // share_count
            and held.size_bytes + size_bytes <= self._bytes_max // share_count
        )

    def _has_urgent_capacity(self, requests: int, size_bytes: int) -> bool:
        total = self._total
        return (
            total.requests + requests <= 2 * self._requests_max
            and total.size_bytes + size_bytes <= 2 * self._bytes_max
        )

    def release(self, connection: Connection, requests: int) -> None:
        """Count `requests` requests of `connection` as answered. Do nothing after
        :meth:`forget`.
        """
        usage = self._usage_by_connection.get(connection)
        if usage is None:
            return
        before = usage.size_bytes
        usage.shrink(requests)
        if usage.requests == 0:
            del self._usage_by_connection[connection]
        self._release(requests, before - usage.size_bytes)
        if self._rejected.requests:
            self._rejected.shrink(min(requests, self._rejected.requests))

    def forget(self, connection: Connection) -> None:
        usage = self._usage_by_connection.pop(connection, None)
        if usage is not None:
            self._release(usage.requests, usage.size_bytes)

    def _release(self, requests: int, size_bytes: int) -> None:
        self._total.requests -= requests
        self._total.size_bytes -= size_bytes
        if not self._usage_by_connection:
            assert self._total.requests == self._total.size_bytes == 0, (
                "totals must be zero when idle"
            )
            self._rejected = InFlight()

    def reject(self, requests: int, size_bytes: int) -> int:
        """Add rejected requests to the backlog, and return the retry delay in milliseconds."""
        self._rejected.requests += requests
        self._rejected.size_bytes += size_bytes
        backlog = self._total.requests + self._rejected.requests
        backlog_bytes = self._total.size_bytes + self._rejected.size_bytes
        # An idle node admits a request of any size, so a request fills the limit at most once.
        by_size = min(backlog_bytes / self._bytes_max, backlog)
        return retry_after_ms(max(backlog / self._requests_max, by_size))

    @property
    def requests(self) -> int:
        return self._total.requests

    def held(self, connection: Connection) -> int:
        usage = self._usage_by_connection.get(connection)
        return 0 if usage is None else usage.requests
