"""Define the benchmark workloads, run them on a client connection, and compute the results.

The workers are those of ``kvorum bench`` (``kvorum_cli.commands.closed_loop``). For watch jobs, a
sample is the time from sending a put to receiving its event. CPU time and disk writes are read
before and after the measured interval.
"""

import asyncio
import dataclasses
import json
import random
import resource
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from heapq import nlargest
from itertools import pairwise, repeat
from pathlib import Path
from typing import Protocol

from kvorum_cli.commands.closed_loop import Call, Samples, prepared_calls, run_workers
from tests.kit.cpu_time import cpu_seconds

KEY_COUNT = 20_000
VALUE_BYTES = 256
GET_SHARES = {"put": 0.0, "get": 1.0}
FILL_BATCH = 1_000
FILL_BATCHES_IN_FLIGHT = 4
GAPS_REPORTED = 10
WATCHED = b"watched"


class Connection(Protocol):
    """The operations that each system's client must provide."""

    counted_errors: tuple[type[Exception], ...]
    """Errors that are counted as failures without ending the load."""

    async def put(self, key: bytes, value: bytes, /) -> object:
        """Store a value, and return once it is durable on a quorum."""

    async def get(self, key: bytes, /) -> object:
        """Read a value linearizably."""

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        """Store many values, each as a separate write."""

    async def close(self) -> None:
        """Close the connection."""

    async def lockers(self, names: Sequence[str], /) -> list[Call]:
        """Return one function per lock in `names`, which acquires and releases it."""

    def watching(
        self, key: bytes, watches: int, clients: int, on_value: Callable[[bytes], None], /
    ) -> AbstractAsyncContextManager[None]:
        """Open `watches` watches of `key` across `clients` clients; `on_value` gets each value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One workload. `operation` is one of:

    * put or get
    * fill: write each key once
    * lock: each worker acquires and releases its own lock
    * watch/COUNT: put to a key that has COUNT watches

    The suffix /each gives every watch its own client.
    """

    operation: str
    in_flight: int = 256
    seconds: float = 5.0
    warm_up_seconds: float = 0.0
    keys: int = KEY_COUNT
    servers: tuple[int, ...] = ()

    def line(self) -> bytes:
        """Encode the job as a line of JSON."""
        return json.dumps(dataclasses.asdict(self)).encode() + b"\n"

    @classmethod
    def of(cls, line: str | bytes) -> Job:
        """Decode a job from a line of JSON."""
        return cls(**json.loads(line))


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The result of a job.

    CPU times and `written_bytes` (to disk) are per operation, summed over all servers.
    `longest_gaps_ns` has the start and end of the longest intervals without a response, on the
    machine-wide monotonic clock.
    """

    operations: int
    failures: int
    seconds: float
    per_second: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    servers_cpu_us: float
    client_cpu_us: float
    written_bytes: float
    longest_gaps_ns: tuple[tuple[int, int], ...]

    def line(self) -> bytes:
        """Encode the measurement as a line of JSON."""
        return json.dumps(dataclasses.asdict(self)).encode() + b"\n"

    @classmethod
    def of(cls, line: str | bytes) -> Measurement:
        """Decode a measurement from a line of JSON."""
        return cls(**json.loads(line))


def key_of(number: int) -> bytes:
    """Return the 16-byte benchmark key with the given `number`.

    >>> key_of(42), len(key_of(42))
    (b'key/000000000042', 16)
    """
    return b"key/%012d" % number


def written_bytes(process: int) -> int:
    """Return the number of bytes that a process has written to disk."""
    lines = Path(f"/proc/{process}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def own_cpu_seconds() -> float:
    """Return the CPU time of this process and its reaped children."""
    uses = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(use.ru_utime + use.ru_stime for use in uses)


@dataclass(frozen=True, slots=True)
class Costs:
    """Elapsed time, server and client CPU time, and the bytes that the servers wrote."""

    seconds: float
    servers_seconds: float
    client_seconds: float
    written_bytes: int

    @classmethod
    def until_now(cls, servers: Sequence[int]) -> Costs:
        """Read the clock and the CPU and disk counters. Subtract two readings to get a cost."""
        return cls(
            time.perf_counter(),
            sum(map(cpu_seconds, servers)),
            own_cpu_seconds(),
            sum(map(written_bytes, servers)),
        )

    def __sub__(self, earlier: Costs) -> Costs:
        return Costs(
            self.seconds - earlier.seconds,
            self.servers_seconds - earlier.servers_seconds,
            self.client_seconds - earlier.client_seconds,
            self.written_bytes - earlier.written_bytes,
        )


async def run(connection: Connection, job: Job) -> Measurement:
    """Run a job and return its measurement, excluding the warm-up."""
    match job.operation.split("/"):
        case ["fill"]:
            return await _measured(job, partial(_fill, connection, job))
        case ["watch", count, *each]:
            return await _watch(connection, job, int(count), int(count) if each else 1)
    calls_by_worker = await _calls_by_worker(connection, job)
    if job.warm_up_seconds:
        await _load(connection, calls_by_worker, job.warm_up_seconds)
    return await _measured(job, partial(_load, connection, calls_by_worker, job.seconds))


async def _calls_by_worker(connection: Connection, job: Job) -> list[Iterator[Call]]:
    """Return one iterator of calls per worker."""
    if job.operation == "lock":
        names = [f"lock-{number}" for number in range(job.in_flight)]
        return [repeat(locker) for locker in await connection.lockers(names)]
    return [_calls(connection, job)] * job.in_flight


async def _measured(job: Job, work: Callable[[], Awaitable[Samples]]) -> Measurement:
    before = Costs.until_now(job.servers)
    samples = await work()
    return measurement_of(samples, Costs.until_now(job.servers) - before)


def measurement_of(samples: Samples, costs: Costs) -> Measurement:
    """Compute the rate, percentiles and per-operation costs."""
    ended = samples.ended_ns
    operations = len(ended)
    latencies = sorted(samples.latencies_ns()) or [0]
    gaps = nlargest(GAPS_REPORTED, pairwise(ended), key=lambda pair: pair[1] - pair[0])
    return Measurement(
        operations=operations,
        failures=samples.failures.total(),
        seconds=round(costs.seconds, 3),
        per_second=round(operations / costs.seconds, 1),
        p50_ms=percentile_ms(latencies, 0.5),
        p99_ms=percentile_ms(latencies, 0.99),
        p999_ms=percentile_ms(latencies, 0.999),
        servers_cpu_us=round(costs.servers_seconds / max(operations, 1) * 1e6, 2),
        client_cpu_us=round(costs.client_seconds / max(operations, 1) * 1e6, 2),
        written_bytes=round(costs.written_bytes / max(operations, 1), 1),
        longest_gaps_ns=tuple(gaps),
    )


def percentile_ms(ordered_ns: list[int], share: float) -> float:
    """Return the nearest-rank percentile in milliseconds.

    >>> percentile_ms([1_000_000, 2_000_000, 9_000_000], 0.5)
    2.0
    """
    return ordered_ns[min(int(share * len(ordered_ns)), len(ordered_ns) - 1)] / 1e6


def _calls(connection: Connection, job: Job) -> Iterator[Call]:
    if job.operation not in GET_SHARES:
        raise ValueError(
            f"unknown operation {job.operation!r}; bench.load.Job lists the valid ones"
        )
    keys = [key_of(number) for number in range(job.keys)]
    random.Random(job.keys).shuffle(keys)
    get_share = GET_SHARES[job.operation]
    return prepared_calls(connection.put, connection.get, keys, VALUE_BYTES, get_share)


async def _load(
    connection: Connection, calls_by_worker: Sequence[Iterator[Call]], seconds: float
) -> Samples:
    samples = Samples()
    await run_workers(calls_by_worker, seconds, connection.counted_errors, samples)
    return samples


async def _watch(connection: Connection, job: Job, watches: int, clients: int) -> Measurement:
    """Measure event latency, using puts whose values contain their send time."""
    events = Samples()

    def on_value(value: bytes) -> None:
        events.began_ns.append(int(value))
        events.ended_ns.append(time.monotonic_ns())

    def put() -> Awaitable[object]:
        return connection.put(WATCHED, b"%-*d" % (VALUE_BYTES, time.monotonic_ns()))

    async def work() -> Samples:
        nonlocal events
        events = Samples()
        events.failures = (await _load(connection, calls_by_worker, job.seconds)).failures
        return events

    calls_by_worker = [repeat(put)] * job.in_flight
    async with connection.watching(WATCHED, watches, clients, on_value):
        await _load(connection, calls_by_worker, job.warm_up_seconds)
        return await _measured(job, work)


async def _fill(connection: Connection, job: Job) -> Samples:
    """Write every key once, in batches. Each key counts as a call with its batch's duration."""
    samples = Samples()
    starts = iter(range(0, job.keys, FILL_BATCH))

    async def write() -> None:
        for start in starts:
            numbers = range(start, min(start + FILL_BATCH, job.keys))
            items = {key_of(number): random.randbytes(VALUE_BYTES) for number in numbers}
            began = time.monotonic_ns()
            await connection.put_many(items)
            ended = time.monotonic_ns()
            samples.began_ns.extend([began] * len(items))
            samples.ended_ns.extend([ended] * len(items))

    await asyncio.gather(*(write() for _ in range(FILL_BATCHES_IN_FLIGHT)))
    return samples
