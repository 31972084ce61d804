"""Run the load of ``kvorum bench``: write the keys, warm up, measure, and delete the keys."""

import asyncio
import os
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from time import perf_counter_ns

from kvorum import AsyncClient, DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome
from kvorum_cli.calls import open_client
from kvorum_cli.commands.closed_loop import Call, Samples, prepared_calls, run_workers
from kvorum_cli.sdk_errors import stop_for
from kvorum_cli.settings import Settings

Progress = Callable[[str, float, int, float], None]
"""Receives the phase, its completed fraction, the operations so far, and their rate per second.

An empty phase means that the benchmark has ended.
"""

KEY_PREFIX = b"kvorum-bench/"
GET_SHARES = {"put": 0.0, "mixed": 0.5, "get": 1.0}
PROGRESS_SECONDS = 0.25
COUNTED_ERRORS = (Unavailable, DeadlineExceeded, UnknownOutcome)
"""Errors that are counted, not retried, so that a failing cluster can be measured too."""
PERCENTILES = (("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999))
NANOSECONDS = 1_000_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    operation: str
    in_flight: int
    seconds: float
    warm_up_seconds: float
    value_bytes: int
    keys: int
    keep: bool = False
    """Whether to leave the keys in the cluster afterwards."""


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a benchmark run. Latencies have a resolution of one microsecond."""

    plan: Plan
    seconds: float
    latencies_us: Counter[int]
    """The number of successful operations with each latency."""
    failures: Counter[str]
    """The number of failed operations, by the name of the exception class."""

    @classmethod
    def of(cls, plan: Plan, seconds: float, samples: Samples) -> Report:
        latencies = Counter(nanoseconds // 1000 for nanoseconds in samples.latencies_ns())
        return cls(plan, seconds, latencies, samples.failures)

    @property
    def operations(self) -> int:
        return self.latencies_us.total()

    @property
    def failures_total(self) -> int:
        return self.failures.total()

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    def latencies_ms(self) -> list[tuple[str, float]]:
        """Return the nearest-rank percentiles and the maximum latency.

        >>> plan = Plan(
        ...     operation="put", in_flight=1, seconds=1, warm_up_seconds=0, value_bytes=1, keys=1
        ... )
        >>> Report(plan, 1.0, Counter({1000: 98, 2000: 1, 9000: 1}), Counter()).latencies_ms()
        [('p50', 1.0), ('p99', 2.0), ('p99.9', 9.0), ('max', 9.0)]
        """
        ordered = sorted(self.latencies_us.items())
        assert ordered, "percentiles need a sample"
        found: list[tuple[str, float]] = []
        for name, share in PERCENTILES:
            rank = share * self.operations
            seen = 0
            for latency, count in ordered:
                seen += count
                if seen >= rank:
                    found.append((name, latency / 1000))
                    break
        return [*found, ("max", ordered[-1][0] / 1000)]

    def as_json(self) -> dict[str, object]:
        latencies = self.latencies_ms() if self.operations else []
        return {
            "operation": self.plan.operation,
            "in_flight": self.plan.in_flight,
            "value_bytes": self.plan.value_bytes,
            "keys": self.plan.keys,
            "seconds": round(self.seconds, 3),
            "operations": self.operations,
            "per_second": round(self.per_second, 1),
            "latency_ms": {name.replace(".", "_"): value for name, value in latencies},
            "failures": dict(self.failures),
        }


def measure(plan: Plan, settings: Settings, progress: Progress | None) -> Report:
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            return runner.run(_measure(plan, settings, progress))
    except KvorumError as error:
        subject = f"bench {plan.operation}"
        raise stop_for(error, subject, endpoints_given=settings.endpoints_given) from None
    finally:
        if progress is not None:
            progress("", 0, 0, 0)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's factory if the server extra installed it, or None for asyncio's default."""
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _measure(plan: Plan, settings: Settings, progress: Progress | None) -> Report:
    keys = [KEY_PREFIX + b"%08d" % number for number in range(plan.keys)]
    random.shuffle(keys)
    async with open_client(settings) as client:
        await client.put(keys[0], b"")  # fails now if the cluster is unreachable
        try:
            if plan.operation != "put":
                await _fill(plan, client, keys, progress)
            calls = calls_of(plan, client, keys)
            if plan.warm_up_seconds:
                await _run_for("warm-up", plan.warm_up_seconds, plan.in_flight, calls, progress)
            seconds, samples = await _run_for(
                "measuring", plan.seconds, plan.in_flight, calls, progress
            )
        finally:
            if not plan.keep:
                await client.delete_range(prefix=KEY_PREFIX)
    return Report.of(plan, seconds, samples)


def calls_of(plan: Plan, client: AsyncClient, keys: list[bytes]) -> Iterator[Call]:
    get_share = GET_SHARES[plan.operation]
    return prepared_calls(client.put, client.get, keys, plan.value_bytes, get_share)


async def _fill(
    plan: Plan, client: AsyncClient, keys: list[bytes], progress: Progress | None
) -> None:
    """Write each of `keys` once, so that the gets find values."""
    value = os.urandom(plan.value_bytes)
    calls: Iterator[Call] = map(partial, cycle([client.put]), keys, cycle([value]))
    started = perf_counter_ns()
    written = 0
    next_report_at = started

    async def write() -> None:
        nonlocal written, next_report_at
        for call in calls:
            await call()
            written += 1
            if progress is not None and (now := perf_counter_ns()) > next_report_at:
                next_report_at = now + int(PROGRESS_SECONDS * NANOSECONDS)
                rate = written / (now - started) * NANOSECONDS
                progress("filling", written / len(keys), written, rate)

    await asyncio.gather(*(write() for _ in range(plan.in_flight)))


async def _run_for(
    phase: str, seconds: float, in_flight: int, calls: Iterator[Call], progress: Progress | None
) -> tuple[float, Samples]:
    """Run one phase with `in_flight` workers. Return the elapsed seconds and the samples."""
    samples = Samples()
    started = perf_counter_ns()
    until = started + int(seconds * NANOSECONDS)
    bar = asyncio.create_task(_report_progress(phase, started, until, samples, progress))
    try:
        await run_workers([calls] * in_flight, seconds, COUNTED_ERRORS, samples)
    finally:
        bar.cancel()
    return (perf_counter_ns() - started) / NANOSECONDS, samples


async def _report_progress(
    phase: str, started: int, until: int, samples: Samples, progress: Progress | None
) -> None:
    while progress is not None:
        now = perf_counter_ns()
        done = len(samples.ended_ns)
        elapsed = max(now - started, 1)
        progress(phase, elapsed / (until - started), done, done / elapsed * NANOSECONDS)
        await asyncio.sleep(PROGRESS_SECONDS)
