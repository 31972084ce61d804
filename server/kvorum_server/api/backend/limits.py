"""The limits on the backend's calls, scans and watches, each shared fairly between connections."""

import asyncio
from collections import Counter
from typing import Final
from weakref import WeakValueDictionary

from kvorum import Busy
from kvorum_server.api.backend.hold import Hold
from kvorum_server.api.native.load_shedding import FairShareLimiter
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.options import Config
from kvorum_server.transport.http2.budgets import REQUEST_BYTES_MAX

PAGE_BYTES: Final = 1 << 20
PAGES_PER_CONNECTION: Final = 8
PAGES_PER_NODE: Final = 16
"""The number of pages of one ``PageSource`` that are read concurrently. They need their own limit,
because the limit on replies counts a page only once it is queued.
"""

type PageSource = tuple[tuple[int, ...], bool]
"""The partitions of a scan, and whether it may be stale. Each source has its own page limits, so a
partition without a leader does not delay other scans.
"""


class StreamLimit:
    """Limits the concurrent streaming calls per node, per user and per connection.

    Each limit is an (option name, value) pair. For `user` and `connection`, 0 means no limit.
    """

    def __init__(
        self,
        noun: str,
        *,
        node: tuple[str, int],
        user: tuple[str, int],
        connection: tuple[str, int] = ("", 0),
    ) -> None:
        self._noun = noun
        self._node = node
        self._user = user
        self._connection = connection
        # Only the number of calls is limited, so each call counts as 0 bytes.
        self._shares = FairShareLimiter(requests_max=node[1], bytes_max=1)
        self._by_user: Counter[int] = Counter()

    @property
    def usage(self) -> tuple[int, int]:
        """The node's open calls, and their limit."""
        return self._shares.requests, self._node[1]

    def hold(self, connection: str, identity: Identity | None, count: int = 1) -> Hold:
        """Count `count` calls as open during a ``with`` block. Raise Busy above a limit."""
        user = 0 if identity is None else identity.number
        self._check("this connection", self._connection, self._shares.held(connection) + count)
        if identity is not None:
            self._check("this user", self._user, self._by_user[user] + count)
        if not self._shares.take(connection, count, 0):
            option, limit = self._node
            raise Busy(
                f"this connection has used up its fair share of the node's limit of {limit} "
                f"{self._noun} ({option}); close some {self._noun}, use another node, or raise "
                "the option"
            )
        self._by_user[user] += count

        def release() -> None:
            self._shares.release(connection, count)
            self._by_user[user] -= count
            if not self._by_user[user]:
                del self._by_user[user]

        return Hold(release)

    def _check(self, holder: str, option: tuple[str, int], wanted: int) -> None:
        name, limit = option
        if 0 < limit < wanted:
            raise Busy(
                f"{holder} has reached the limit of {limit} {self._noun} on this node ({name}); "
                f"close some {self._noun} first"
            )


class Limits:
    def __init__(self, config: Config) -> None:
        self._calls_max = config.pending_commands_max
        self._waiting: dict[str, dict[asyncio.Future[bool], int]] = {}
        """The calls that wait for admission and their sizes, by connection, oldest first."""
        self._waiting_calls = self._waiting_bytes = 0
        self._page_slots = WeakValueDictionary[tuple[str, PageSource], asyncio.Semaphore]()
        self._calls = FairShareLimiter(
            requests_max=config.pending_commands_max, bytes_max=config.log_inflight_bytes_max
        )
        self.scans = StreamLimit(
            "scans",
            node=("client_connections_max", config.client_calls_max),
            user=("user_connections_max", config.user_connections_max),
        )
        self.watches = StreamLimit(
            "watches",
            node=("watches_max", config.watches_max),
            user=("user_watches_max", config.user_watches_max),
            connection=("client_watches_max", config.client_watches_max),
        )

    def page_slots(
        self, connection: str, source: PageSource
    ) -> tuple[asyncio.Semaphore, asyncio.Semaphore]:
        """Return the semaphores of `connection` and of the node for reading a page of `source`."""
        slots = self._page_slots
        return (
            slots.setdefault((connection, source), asyncio.Semaphore(PAGES_PER_CONNECTION)),
            slots.setdefault(("", source), asyncio.Semaphore(PAGES_PER_NODE)),
        )

    async def start_call(
        self, connection: str, size_bytes: int, timeout: float, urgent: bool = False
    ) -> None:
        """Count a call of `size_bytes` bytes as in flight. If other large calls leave no capacity,
        wait up to `timeout` seconds. Raise Busy after that, or if there are too many calls. An
        `urgent` call, such as a lease renewal, is admitted up to twice the limits.
        """
        if self._calls.take(connection, 1, size_bytes, urgent=urgent):
            return
        # A call waits only if large calls have used up the capacity. If the calls also reach half
        # of the limit on their number, the new call is rejected immediately. Waiting calls hold
        # their requests in memory, so their total size is limited too.
        has_few_calls = 2 * (self._calls.requests + self._waiting_calls) < self._calls_max
        fits = self._waiting_bytes + size_bytes <= REQUEST_BYTES_MAX
        if not (has_few_calls and fits and await self._wait(connection, size_bytes, timeout)):
            pause_ms = self._calls.reject(1, size_bytes)
            raise Busy(f"the node is overloaded; try again in {pause_ms} ms")

    async def _wait(self, connection: str, size_bytes: int, timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[bool] = loop.create_future()
        self._waiting.setdefault(connection, {})[admitted] = size_bytes
        self._waiting_calls += 1
        self._waiting_bytes += size_bytes
        # On timeout, the call is not admitted.
        timer = loop.call_later(timeout, self._stop_waiting, connection, admitted, False)
        try:
            return await admitted
        except asyncio.CancelledError:
            # If the call was admitted just before it was cancelled, its caller will not end it.
            if admitted.done() and not admitted.cancelled() and admitted.result():
                self.end_call(connection)
            raise
        finally:
            timer.cancel()
            self._stop_waiting(connection, admitted, is_admitted=False)

    def _stop_waiting(
        self, connection: str, admitted: asyncio.Future[bool], is_admitted: bool
    ) -> None:
        queue = self._waiting.get(connection)
        if queue is None or admitted not in queue:
            return
        self._waiting_calls -= 1
        self._waiting_bytes -= queue.pop(admitted)
        # The connection moves to the end, so that connections take turns.
        del self._waiting[connection]
        if queue:
            self._waiting[connection] = queue
        if not admitted.done():
            admitted.set_result(is_admitted)

    def end_call(self, connection: str) -> None:
        self._calls.release(connection, 1)
        while self._waiting:
            waiter, queue = next(iter(self._waiting.items()))
            admitted, size_bytes = next(iter(queue.items()))
            # A future that is already done was cancelled, and only has to be removed.
            if not admitted.done() and not self._calls.take(waiter, 1, size_bytes):
                return
            self._stop_waiting(waiter, admitted, is_admitted=True)
