"""Run Python's garbage collector when reference cycles keep closed connections in memory.

Reference counting frees most connections, but the traceback of an error can leave one in a cycle.
Python schedules collections by the number of objects, and a TLS connection has few objects but
about 100 KiB of buffers. Hundreds of closed connections could therefore remain for hours.

Collections must stay rare, because with a thousand clients one can outlast an election timeout.
"""

import gc
import time
from collections.abc import Callable
from weakref import WeakSet

UNFREED_MIN = 32
"""The smallest size of ``Listener.unfreed`` (``transport/listener.py``) that starts a collection. A
closed connection adds at most two objects to that weak set.
"""

SECONDS_PER_UNFREED = 0.000125
"""The CPU time that a collection may use per such object; far less than that of a TLS handshake."""


class CycleCollector:
    """Schedules full collections. `cpu_time` returns the calling thread's CPU seconds."""

    def __init__(self, cpu_time: Callable[[], float] = time.thread_time) -> None:
        self._cpu_time = cpu_time
        self._due_at = UNFREED_MIN

    def collect_if_due(self, unfreed: WeakSet[object]) -> None:
        """Collect if `unfreed` has enough members. A slow collection raises that threshold."""
        if len(unfreed) < self._due_at:
            return
        unfreed.clear()  # objects that are still in use must not start another collection
        started_at = self._cpu_time()
        gc.collect()
        affordable_after = round((self._cpu_time() - started_at) / SECONDS_PER_UNFREED)
        self._due_at = max(UNFREED_MIN, affordable_after)
