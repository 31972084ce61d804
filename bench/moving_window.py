"""Count the requests that threads of one process need per hit on a moving window.

The threads share one storage of ``kvorum.limits`` and hit the same rate limit, as the threads of a
web server do. The nodes count the requests, so that writes that lose a conflict are included.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from limits import RateLimitItemPerHour
from limits.strategies import MovingWindowRateLimiter

from bench.large import Results
from bench.request_counts import request_counts
from kvorum.limits import KvorumStorage
from tests.kit.cluster import Cluster, running_cluster

THREADS = 32
HITS_PER_THREAD = 3
"""A round has a fixed number of hits, because each hit enlarges the window's value."""
TIMEOUT_SECONDS = 60


async def measure(directory: Path, rounds: int, log: Callable[[str], None]) -> Results:
    """Fill a new window in each round."""
    results = Results()
    async with running_cluster(directory) as cluster:
        storage = KvorumStorage(f"kvorum://{cluster.endpoints}", timeout=TIMEOUT_SECONDS)
        limiter = MovingWindowRateLimiter(storage)
        with storage.client:
            await asyncio.to_thread(limiter.hit, RateLimitItemPerHour(1), "warm-up")
            for number in range(1, rounds + 1):
                values = await asyncio.to_thread(_round, cluster, limiter, f"round-{number}")
                log(f"round {number}: {values}")
                results.add(values)
    return results


def _round(cluster: Cluster, limiter: MovingWindowRateLimiter, key: str) -> dict[str, float]:
    hits = THREADS * HITS_PER_THREAD
    limit = RateLimitItemPerHour(hits)
    barrier = threading.Barrier(THREADS)

    def hit_repeatedly() -> None:
        barrier.wait()
        for _ in range(HITS_PER_THREAD):
            assert limiter.hit(limit, key), "a hit within the limit was rejected"

    before = request_counts(cluster)
    started = time.perf_counter()
    with ThreadPoolExecutor(THREADS) as pool:
        for future in [pool.submit(hit_repeatedly) for _ in range(THREADS)]:
            future.result()
    seconds = time.perf_counter() - started
    requests = request_counts(cluster) - before
    assert not limiter.hit(limit, key), "the window has lost a hit"

    reads = requests["get"]
    return {
        "writes per hit": (requests.total() - reads) / hits,
        "reads per hit": reads / hits,
        "hits per second": hits / seconds,
    }
