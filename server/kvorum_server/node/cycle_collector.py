"""Free the memory of closed connections by running Python's garbage collector.

The objects of a connection refer to each other, so only the garbage collector frees them. Python
starts a collection after a number of allocated objects, regardless of their size. A TLS connection
has few objects but about 100 KiB of buffers, so hundreds of closed connections would accumulate.
A connection that survives a collection moves to an older generation, which Python collects less
often. Its memory could then remain allocated for hours after it has closed.
"""

import gc
import time
from collections.abc import Callable

CONNECTIONS_MIN = 16
"""The minimum number of connections that must close between two explicit runs of Python's garbage
collector.
"""

SECONDS_PER_CONNECTION = 0.00025
"""The CPU time, in seconds, that the garbage collector may use per closed connection to free its
memory. The value is lower than the CPU time of a TLS handshake.
"""


class CycleCollector:
    """Frees the memory of closed connections by running a full garbage collection from time to
    time. Reference counting cannot free a connection, because its objects form cycles.

    `cpu_time` returns the CPU seconds that the calling thread has used.
    """

    def __init__(self, cpu_time: Callable[[], float] = time.thread_time) -> None:
        self._cpu_time = cpu_time
        self._due_at = CONNECTIONS_MIN

    def collect_if_due(self, closed_connections: int) -> None:
        """Run Python's garbage collector to free the memory of closed connections.
        `closed_connections` is the number of connections closed since startup.

        Do nothing until at least ``CONNECTIONS_MIN`` connections have closed since the last
        collection. After a slow collection, the threshold is higher.
        """
        if closed_connections < self._due_at:
            return
        started_at = self._cpu_time()
        gc.collect()
        # A larger heap makes a collection pause the node for longer, so collect less often. For
        # example, after a collection that took 25 ms, wait for 100 more connections to close.
        affordable_after = round((self._cpu_time() - started_at) / SECONDS_PER_CONNECTION)
        self._due_at = closed_connections + max(CONNECTIONS_MIN, affordable_after)
