"""Free the memory of closed connections by running Python's garbage collector.

The objects of a connection refer to each other, so only the garbage collector frees them. Python
starts a collection after a number of allocated objects, regardless of their size. A TLS connection
has few objects but about 100 KiB of buffers, so hundreds of closed connections would accumulate.
Those that were open during an earlier collection would remain for hours.
"""

import gc
import time
from collections.abc import Callable

CONNECTIONS_MIN = 16
"""The minimum number of connections that must close between two explicit runs of Python's garbage
collector.
"""

SECONDS_PER_CONNECTION = 0.00025
"""The CPU seconds that may be spent on garbage collection for each closed connection. For example,
after a collection that took 25 ms, the next one waits until 100 more connections have closed. This
costs less per connection than a TLS handshake.
"""


class CycleCollector:
    """Runs a full garbage collection after enough connections have closed.

    A collection pauses the node for longer if the heap is large, so it is then run less often.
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
        affordable_after = round((self._cpu_time() - started_at) / SECONDS_PER_CONNECTION)
        self._due_at = closed_connections + max(CONNECTIONS_MIN, affordable_after)
