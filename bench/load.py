"""The load of one client process, the same for every system: what to send, and what came of it.

A job keeps a number of calls in flight for a while (a closed loop: each worker waits for its answer
before it asks again, so latencies are those at the rate that was reached). Keys and values are made
beforehand and calls come out of a chain of C iterators, so that a worker does little besides the
call: one reading of the clock and two appends to an array.

Two kinds of load are about what comes without being asked for, and their samples are not calls:
where keys are *watched* a sample is the way of one event, from the sending of its put to one who
watches; where leases are *kept* it is a message that the client had to send for that.

What servers and client have cost is read in the same moments as the clock, here, where the window
of measurement begins and ends. Nothing but the standard library is imported, so that a client can
live in an interpreter where our own packages are not installed.

Left out: arrivals at a given rate, and several client processes.
"""

import asyncio
import dataclasses
import json
import os
import random
import resource
import time
from array import array
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from heapq import nlargest
from itertools import cycle, islice, pairwise, repeat
from pathlib import Path
from typing import Protocol, runtime_checkable

KEY_COUNT = 100_000
VALUE_BYTES = 256
VALUES = 64
GET_SHARE = 0.9
PATTERN_LENGTH = 4099
"""Prime, so that the pattern of a mixed load never falls into step with the keys."""
FAILURE_PAUSE_SECONDS = 0.02
FILL_BATCH = 1_000
FILL_BATCHES_IN_FLIGHT = 4
SILENCES = 10
NUMBERS = 4_000
"""So many keys are added to by ``increment``."""
COUNTER = b"counter"
WATCHED = b"watched"
LEASE_TTL_SECONDS = 15
RENEWALS_PER_TTL = 3
CLOCK_TICKS = os.sysconf("SC_CLK_TCK")

Call = Callable[[], Awaitable[object]]


class Mismatch(Exception):
    """The key did not have the value that it was to be replaced from."""


class Connection(Protocol):
    """What a system's client library must offer to store and to read."""

    passing: tuple[type[Exception], ...]
    """Errors that a load survives; they are counted."""

    async def put(self, key: bytes, value: bytes, /) -> object:
        """Stores a value, durable on a quorum when it returns."""

    async def get(self, key: bytes, /) -> object:
        """Reads a value, linearizable."""

    async def increment(self, key: bytes, /) -> object:
        """Adds one to the decimal number under a key."""

    async def replace(self, key: bytes, old: bytes, new: bytes, /) -> object:
        """Stores ``new`` if the value is ``old``; else raises one of ``passing``."""

    async def put_many(self, items: dict[bytes, bytes], /) -> object:
        """Stores many values, each a write of its own."""

    async def close(self) -> None:
        """Ends the connection."""


@runtime_checkable
class Coordination(Connection, Protocol):
    """What it must offer to coordinate, besides."""

    async def adders(self, mode: str, clients: int, /) -> "list[Call]":
        """For each of so many clients a call that adds one to a counter that all share."""

    async def lockers(self, names: Sequence[str], clients: int, /) -> "list[Call]":
        """For each name a call that takes the lock of that name and gives it back; so many clients
        take turns."""

    def watched(
        self, key: bytes, watches: int, clients: int, told: Callable[[bytes], None], /
    ) -> AbstractAsyncContextManager[None]:
        """So many watches of a key, spread over so many clients; ``told`` hears each new value."""

    def kept(
        self, leases: int, ttl_seconds: int, sent: Callable[[], None], lost: Callable[[], None], /
    ) -> AbstractAsyncContextManager[None]:
        """So many leases, renewed RENEWALS_PER_TTL times in their ttl. ``sent`` is called for each
        message that this takes, ``lost`` at the end for each lease that has not lived so long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One load: ``operation`` says what is done, and after a slash how.

    * put, get, mixed (nine gets for a put); fill
    * increment: one is added to one of NUMBERS keys
    * cas: each call in flight has a key of its own, and replaces the value that it wrote last
    * add/MODE: one is added to a counter
    * lock: each call in flight takes a lock of its own and gives it back; lock/one: all the same
    * watch/COUNT: puts to a key that so many watch
    * lease/COUNT: so many leases are kept

    With /each at the end every call in flight, or every watch, has its own client.

    Keys are ``keys`` numbers from ``first_key`` on, in an order of their own. The load ends after
    ``seconds``, or after ``calls_max`` calls (with those to warm up) when that is not 0. A fill
    writes each key once.
    """

    operation: str
    in_flight: int = 256
    seconds: float = 5.0
    warm_up_seconds: float = 0.0
    first_key: int = 0
    keys: int = KEY_COUNT
    calls_max: int = 0
    servers: tuple[int, ...] = ()

    def line(self) -> bytes:
        """The job as a line of JSON."""
        return json.dumps(dataclasses.asdict(self)).encode() + b"\n"

    @classmethod
    def of(cls, line: str | bytes) -> "Job":
        """A job from its line."""
        return cls(**json.loads(line))


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """What came of a job. ``cpu_us`` and ``written_bytes`` are for each operation, all servers
    together; the latter are what went to their disks.

    ``silences_ns`` are the longest times without an answer, from when until when, on the machine's
    monotonic clock, which all its processes share.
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
    silences_ns: tuple[tuple[int, int], ...]

    def line(self) -> bytes:
        """The measurement as a line of JSON."""
        return json.dumps(dataclasses.asdict(self)).encode() + b"\n"

    @classmethod
    def of(cls, line: str | bytes) -> "Measurement":
        """A measurement from its line."""
        return cls(**json.loads(line))


@dataclass(slots=True)
class Samples:
    """When each answered call began and ended, in nanoseconds, and how many failed."""

    began_ns: "array[int]" = field(default_factory=lambda: array("q"))
    ended_ns: "array[int]" = field(default_factory=lambda: array("q"))
    failures: int = 0


def key_of(number: int) -> bytes:
    """
    >>> key_of(42), len(key_of(42))
    (b'key/000000000042', 16)
    """
    return b"key/%012d" % number


def cpu_seconds(process: int) -> float:
    """The processor time that a process has had, all threads, in user mode and in the kernel."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICKS


def written_bytes(process: int) -> int:
    """What a process has sent to disks so far."""
    lines = Path(f"/proc/{process}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def own_cpu_seconds() -> float:
    """The processor time of this process and of those that it has started and seen end."""
    uses = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(use.ru_utime + use.ru_stime for use in uses)


@dataclass(frozen=True, slots=True)
class Costs:
    """Seconds that passed, processor time of servers and client, bytes that the servers wrote."""

    seconds: float
    servers_seconds: float
    client_seconds: float
    written_bytes: int

    @classmethod
    def until_now(cls, servers: Sequence[int]) -> "Costs":
        """Since whenever their clocks began: only a difference means something."""
        return cls(
            time.perf_counter(),
            sum(map(cpu_seconds, servers)),
            own_cpu_seconds(),
            sum(map(written_bytes, servers)),
        )

    def __sub__(self, earlier: "Costs") -> "Costs":
        return Costs(
            self.seconds - earlier.seconds,
            self.servers_seconds - earlier.servers_seconds,
            self.client_seconds - earlier.client_seconds,
            self.written_bytes - earlier.written_bytes,
        )


async def run(connection: Connection, job: Job) -> Measurement:
    """Does a job; the warm-up leaves no trace in what is measured."""
    match job.operation.split("/"):
        case ["fill"]:
            return await _measured(job, partial(_fill, connection, job))
        case ["watch", count, *each]:
            assert isinstance(connection, Coordination), job.operation
            return await _watch(connection, job, int(count), int(count) if each else 1)
        case ["lease", count]:
            assert isinstance(connection, Coordination), job.operation
            return await _keep(connection, job, int(count))
    supplies = await _supplies(connection, job)
    if job.warm_up_seconds:
        await _load(connection, supplies, job.warm_up_seconds)
    return await _measured(job, partial(_load, connection, supplies, job.seconds))


async def _supplies(connection: Connection, job: Job) -> list[Iterator[Call]]:
    """For each call in flight, where the next one comes from."""
    kind, *how = job.operation.split("/")
    clients = job.in_flight if "each" in how else 1
    if kind == "cas":
        first = job.first_key + job.keys + NUMBERS
        keys = [key_of(number) for number in range(first, first + job.in_flight)]
        values = [random.randbytes(VALUE_BYTES) for _ in range(VALUES)]
        await connection.put_many(dict.fromkeys(keys, values[0]))
        return [_replacements(connection, key, values) for key in keys]
    if kind == "increment":
        first = job.first_key + job.keys
        numbers = [key_of(number) for number in range(first, first + NUMBERS)]
        await connection.put_many(dict.fromkeys(numbers, b"0"))
        return [map(partial, repeat(connection.increment), cycle(numbers))] * job.in_flight
    if kind == "add":
        assert isinstance(connection, Coordination), job.operation
        adders = await connection.adders(how[0], clients)
        return [repeat(adder) for adder in islice(cycle(adders), job.in_flight)]
    if kind == "lock":
        assert isinstance(connection, Coordination), job.operation
        names = [f"lock-{0 if 'one' in how else number}" for number in range(job.in_flight)]
        return [repeat(locker) for locker in await connection.lockers(names, clients)]
    calls = _calls(connection, job)
    return [islice(calls, job.calls_max) if job.calls_max else calls] * job.in_flight


def _replacements(connection: Connection, key: bytes, values: list[bytes]) -> Iterator[Call]:
    """Each call replaces what the one before it has written; the first, the first value."""
    return (partial(connection.replace, key, old, new) for old, new in pairwise(cycle(values)))


async def _measured(job: Job, work: Callable[[], Awaitable[Samples]]) -> Measurement:
    before = Costs.until_now(job.servers)
    samples = await work()
    return measurement_of(samples, Costs.until_now(job.servers) - before)


def measurement_of(samples: Samples, costs: Costs) -> Measurement:
    """What the samples say, and what each of them has cost."""
    ended = samples.ended_ns
    operations = len(ended)
    latencies = sorted(map(int.__sub__, ended, samples.began_ns)) or [0]
    silences = nlargest(SILENCES, pairwise(ended), key=lambda pair: pair[1] - pair[0])
    return Measurement(
        operations=operations,
        failures=samples.failures,
        seconds=round(costs.seconds, 3),
        per_second=round(operations / costs.seconds, 1),
        p50_ms=percentile_ms(latencies, 0.5),
        p99_ms=percentile_ms(latencies, 0.99),
        p999_ms=percentile_ms(latencies, 0.999),
        servers_cpu_us=round(costs.servers_seconds / max(operations, 1) * 1e6, 2),
        client_cpu_us=round(costs.client_seconds / max(operations, 1) * 1e6, 2),
        written_bytes=round(costs.written_bytes / max(operations, 1), 1),
        silences_ns=tuple(silences),
    )


def percentile_ms(ordered_ns: list[int], share: float) -> float:
    """The value of nearest rank.

    >>> percentile_ms([1_000_000, 2_000_000, 9_000_000], 0.5)
    2.0
    """
    return ordered_ns[min(int(share * len(ordered_ns)), len(ordered_ns) - 1)] / 1e6


def _calls(connection: Connection, job: Job) -> Iterator[Call]:
    """An endless supply of calls, ready to be made."""
    randomness = random.Random(job.first_key + job.keys)
    keys = [key_of(job.first_key + number) for number in range(job.keys)]
    randomness.shuffle(keys)
    values = cycle([randomness.randbytes(VALUE_BYTES) for _ in range(VALUES)])
    puts: Iterator[Call] = map(partial, cycle([connection.put]), cycle(keys), values)
    gets: Iterator[Call] = map(partial, cycle([connection.get]), cycle(keys))
    match job.operation:
        case "put":
            return puts
        case "get":
            return gets
        case "mixed":
            weights = (GET_SHARE, 1 - GET_SHARE)
            pattern = randomness.choices((gets, puts), weights, k=PATTERN_LENGTH)
            return map(next, cycle(pattern))
    raise ValueError(f"{job.operation} is no operation")


async def _load(
    connection: Connection, supplies: Sequence[Iterator[Call]], seconds: float
) -> Samples:
    """Keeps calls going, one of each supply, until time is up or none are left."""
    samples = Samples()
    until = time.monotonic_ns() + int(seconds * 1e9)
    workers = (_work(connection.passing, calls, until, samples) for calls in supplies)
    await asyncio.gather(*workers)
    return samples


async def _work(
    passing: tuple[type[Exception], ...], calls: Iterator[Call], until: int, samples: Samples
) -> None:
    now, clock = time.monotonic_ns(), time.monotonic_ns
    began, ended = samples.began_ns.append, samples.ended_ns.append
    for call in calls:
        started = now
        try:
            await call()
        except passing:
            samples.failures += 1
            await asyncio.sleep(FAILURE_PAUSE_SECONDS)
            now = clock()
        else:
            now = clock()
            began(started)
            ended(now)
        if now >= until:
            return


async def _watch(connection: Coordination, job: Job, watches: int, clients: int) -> Measurement:
    """Puts that say when they were sent, and when those who watch are told."""
    heard = Samples()

    def told(value: bytes) -> None:
        heard.began_ns.append(int(value))
        heard.ended_ns.append(time.monotonic_ns())

    def put() -> Awaitable[object]:
        return connection.put(WATCHED, b"%-*d" % (VALUE_BYTES, time.monotonic_ns()))

    async def work() -> Samples:
        nonlocal heard
        heard = Samples()
        heard.failures = (await _load(connection, supplies, job.seconds)).failures
        return heard

    supplies = [repeat(put)] * job.in_flight
    async with connection.watched(WATCHED, watches, clients, told):
        await _load(connection, supplies, job.warm_up_seconds)
        return await _measured(job, work)


async def _keep(connection: Coordination, job: Job, leases: int) -> Measurement:
    """Does nothing but keep leases, for as long as it takes to renew each of them twice: all
    may be renewed by one message, which a single period can miss.
    """
    messages = Samples()
    lost: list[None] = []

    def sent() -> None:
        messages.began_ns.append(time.monotonic_ns())

    async def work() -> Samples:
        messages.began_ns = array("q")
        await asyncio.sleep(2 * LEASE_TTL_SECONDS / RENEWALS_PER_TTL)
        messages.ended_ns = messages.began_ns[:]
        return messages

    async with connection.kept(leases, LEASE_TTL_SECONDS, sent, partial(lost.append, None)):
        await asyncio.sleep(job.warm_up_seconds)
        measurement = await _measured(job, work)
    return dataclasses.replace(measurement, failures=len(lost))


async def _fill(connection: Connection, job: Job) -> Samples:
    """Writes every key once, in batches; each batch counts as so many calls of its duration."""
    samples = Samples()
    end = job.first_key + job.keys
    starts = iter(range(job.first_key, end, FILL_BATCH))

    async def write() -> None:
        for start in starts:
            numbers = range(start, min(start + FILL_BATCH, end))
            items = {key_of(number): random.randbytes(VALUE_BYTES) for number in numbers}
            began = time.monotonic_ns()
            await connection.put_many(items)
            ended = time.monotonic_ns()
            samples.began_ns.extend([began] * len(items))
            samples.ended_ns.extend([ended] * len(items))

    await asyncio.gather(*(write() for _ in range(FILL_BATCHES_IN_FLIGHT)))
    return samples
