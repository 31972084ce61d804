"""The limits on the gateway's calls, scans and watches, each shared fairly between connections."""

import contextlib
from collections import Counter
from collections.abc import Iterator

from kvorum import Busy
from kvorum_server.auth.tokens import Identity
from kvorum_server.clients.load_shedding import FairShareLimiter
from kvorum_server.config import Config


class StreamLimit:
    """Limits the concurrent streaming calls per node, per user and per connection.

    Each limit is an (option name, value) pair. A value of 0 means no limit.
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
        self._node, self._user, self._connection = node, user, connection
        self._shares = FairShareLimiter(requests_max=node[1], bytes_max=1)
        self._by_user: Counter[int] = Counter()

    @contextlib.contextmanager
    def hold(self, connection: str, identity: Identity | None, count: int = 1) -> Iterator[None]:
        """Count `count` streaming calls, such as watches or scans, as open during a ``with`` block.
        Raise Busy if that would exceed the per-connection, per-user or per-node limit.
        """
        user = 0 if identity is None else identity.number
        self._check("this connection", self._connection, self._shares.held(connection) + count)
        if identity is not None:
            self._check("this user", self._user, self._by_user[user] + count)
        if not self._shares.take(connection, count, 0):
            option, limit = self._node
            raise Busy(
                f"this connection has used up its fair share of the node's limit of {limit} "
                f"{self._noun} ({option}); close some {self._noun} or use another node"
            )
        self._by_user[user] += count
        try:
            yield
        finally:
            self._shares.release(connection, count)
            self._by_user[user] -= count
            if not self._by_user[user]:
                del self._by_user[user]

    def _check(self, holder: str, option: tuple[str, int], wanted: int) -> None:
        name, limit = option
        if 0 < limit < wanted:
            raise Busy(
                f"{holder} has reached the limit of {limit} {self._noun} on this node ({name}); "
                f"close some {self._noun} first"
            )


class Limits:
    """One node's limits on the calls that its gateway serves: unary calls, scans and watches."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.value_bytes_max = config.value_bytes_max
        self._calls = FairShareLimiter(
            requests_max=config.pending_commands_max, bytes_max=config.log_inflight_bytes_max
        )
        self.scans = StreamLimit(
            "scans",
            node=("client_connections_max", config.client_connections_max),
            user=("user_connections_max", config.user_connections_max),
        )
        self.watches = StreamLimit(
            "watches",
            node=("watches_max", config.watches_max),
            user=("user_watches_max", config.user_watches_max),
            connection=("client_watches_max", config.client_watches_max),
        )

    def start_call(self, connection: str, size_bytes: int, urgent: bool = False) -> None:
        """Count a unary call of `size_bytes` bytes as in flight. Raise Busy if `connection` has
        used up its fair share of the node's limit on requests in flight.
        """
        if not self._calls.take(connection, 1, size_bytes, urgent=urgent):
            pause_ms = self._calls.reject(1, size_bytes)
            raise Busy(f"the node is overloaded; try again in {pause_ms} ms")

    def end_call(self, connection: str) -> None:
        """Decrement the number of unary calls that `connection` has in flight."""
        self._calls.release(connection, 1)
