"""Counts the connections that a node rejects or closes at a limit, and logs them. No I/O."""

import enum
import math
from collections import Counter

from kvorum_server.types import OperatorLog

LOG_INTERVAL_SECONDS = 10.0


class Limit(enum.Enum):
    """A limit on incoming connections. The value is the advice to log when it is reached."""

    OPEN_FILES = "raise the hard limit on open files (LimitNOFILE or 'ulimit -Hn'), and restart"
    PENDING_CONNECTIONS = "find the hosts with unused connections, or raise client_connections_max"
    """A limit on unauthenticated connections (see ``unauthenticated.py``)."""
    CLIENT_STREAMS = "close unused clients, or raise client_connections_max or user_connections_max"
    DNS_CONNECTIONS = "raise dns_connections_max; a low limit on open files also reduces this limit"


class Rejections:
    def __init__(self) -> None:
        self.counts: Counter[Limit] = Counter()
        self._logged: Counter[Limit] = Counter()
        self._logged_at: dict[Limit, float] = {}

    def add(self, limit: Limit) -> None:
        self.counts[limit] += 1

    def log_new(self, log: OperatorLog, now: float) -> None:
        """Log one warning for each limit with rejections that have not been logged yet, but at most
        one per limit in ``LOG_INTERVAL_SECONDS``. `now` is monotonic time in seconds.
        """
        for limit, count in (self.counts - self._logged).items():
            if now - self._logged_at.get(limit, -math.inf) >= LOG_INTERVAL_SECONDS:
                self._logged[limit] += count
                self._logged_at[limit] = now
                log.warning(
                    "connections rejected",
                    limit=limit.name.lower(),
                    count=count,
                    remedy=limit.value,
                )
