"""The closed-loop load generator of ``kvorum bench`` and of the benchmarks in ``bench/``.

Each worker waits for its response before it sends the next request, so latencies are measured at
the achieved rate. At tens of thousands of operations per second, a microsecond of overhead changes
the result by several percent. The worker loop therefore contains only the call, one clock read and
two appends. Keys and values are prepared beforehand, and percentiles are computed afterwards.

The module imports only the standard library, so it can drive any client library.
"""

import asyncio
import os
import random
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from time import monotonic_ns

Call = Callable[[], Awaitable[object]]

VALUES = 64
"""The number of distinct values that the puts write."""
PATTERN_LENGTH = 4099
"""The number of calls after which the random mix of gets and puts repeats."""
FAILURE_PAUSE_SECONDS = 0.02


@dataclass(slots=True)
class Samples:
    """The monotonic start and end time of each successful call, and failure counts by name."""

    began_ns: array[int] = field(default_factory=lambda: array("q"))
    ended_ns: array[int] = field(default_factory=lambda: array("q"))
    failures: Counter[str] = field(default_factory=Counter)

    def latencies_ns(self) -> Iterator[int]:
        return map(int.__sub__, self.ended_ns, self.began_ns, strict=True)


def prepared_calls(
    put: Callable[[bytes, bytes], Awaitable[object]],
    get: Callable[[bytes], Awaitable[object]],
    keys: Sequence[bytes],
    value_bytes: int,
    get_share: float,
) -> Iterator[Call]:
    """Return an endless iterator of get and put calls, cycling through `keys`.

    `get_share` is the fraction of gets, from 0 to 1; the other calls put random values. The result
    is built only from C iterators, for speed.
    """
    values = cycle([os.urandom(value_bytes) for _ in range(VALUES)])
    puts: Iterator[Call] = map(partial, cycle([put]), cycle(keys), values)
    gets: Iterator[Call] = map(partial, cycle([get]), cycle(keys))
    if get_share in (0, 1):
        return gets if get_share else puts
    pattern = random.choices((gets, puts), (get_share, 1 - get_share), k=PATTERN_LENGTH)
    return map(next, cycle(pattern))


async def run_workers(
    calls_by_worker: Sequence[Iterator[Call]],
    seconds: float,
    counted_errors: tuple[type[Exception], ...],
    samples: Samples,
) -> None:
    """Run one worker per iterator, until its calls are exhausted or `seconds` have passed.

    An error in `counted_errors` is recorded in `samples` as a failure; any other is raised.
    """
    until = monotonic_ns() + int(seconds * 1e9)
    await asyncio.gather(
        *(_work(calls, until, counted_errors, samples) for calls in calls_by_worker)
    )


async def _work(
    calls: Iterator[Call], until: int, counted_errors: tuple[type[Exception], ...], samples: Samples
) -> None:
    began = samples.began_ns.append
    ended = samples.ended_ns.append
    now = monotonic_ns()
    for call in calls:
        started = now
        try:
            await call()
        except counted_errors as error:
            samples.failures[type(error).__name__] += 1
            await asyncio.sleep(FAILURE_PAUSE_SECONDS)
            now = monotonic_ns()
        else:
            now = monotonic_ns()
            began(started)
            ended(now)
        if now >= until:
            return
