"""Measure transactions by number of partitions, protocol and contention.

Sixteen clients run read-modify-write transactions that increment one key in each participating
partition. With 10,000 keys per partition conflicts are rare; with ten they are constant, and the
SDK retries. All clients share one process, which limits the rate, so server CPU time is reported
separately.

The baseline is plain puts from the same clients. The cases alternate between rounds. A final sum
verifies that every transaction was applied exactly once.
"""

import asyncio
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median, quantiles

from bench.systems import KvorumSystem
from kvorum import AsyncClient
from kvorum._transactions.commit import Protocol
from kvorum._transactions.transactions import Transaction
from tests.kit.cpu_time import cpu_seconds

CLIENTS = 16
PARTITIONS = 16
MANY_KEYS, FEW_KEYS = 10_000, 10
"""The number of keys per partition that transactions choose from, for low and high contention."""


@dataclass(frozen=True, slots=True)
class Case:
    """One kind of transaction and its results."""

    participants: int
    """The number of partitions in each transaction, or 0 for plain puts."""
    protocol: Protocol
    keys: int
    per_second: list[float] = field(default_factory=list)
    latencies_ms: list[float] = field(default_factory=list)
    """The latencies of all rounds, because one round has too few samples for a percentile."""
    attempts: list[int] = field(default_factory=list)
    """The number of attempts of each transaction, from all rounds."""
    servers_cpu_us: list[float] = field(default_factory=list)
    client_cpu_us: list[float] = field(default_factory=list)


def cases() -> list[Case]:
    """Return the benchmark cases, starting with plain puts."""
    return [
        *(Case(participants, "2pc", MANY_KEYS) for participants in (0, 1, 2, 4)),
        Case(2, "3pc", MANY_KEYS),
        Case(2, "2pc", FEW_KEYS),
    ]


async def measure(
    system: KvorumSystem, seconds: float, rounds: int, log: Callable[[str], None]
) -> list[Case]:
    """Measure all cases in alternation."""
    found = cases()
    try:
        await system.start()
        endpoints = await system.endpoints()
        clients = [AsyncClient(endpoints, timeout=30.0) for _ in range(CLIENTS)]
        counted = 0
        for case in cases():  # a warm-up, so that the first round finds open sessions
            counted += case.participants * await _round(system, clients, case, seconds)
        for number in range(rounds):
            for case in found:
                counted += case.participants * await _round(system, clients, case, seconds)
                log(f"round {number + 1}: {describe(case)}")
        total = sum([int(item.value) async for item in clients[0].scan(prefix="{")])
        assert total == counted, f"{counted} increments were committed, but the keys sum to {total}"
        for client in clients:
            await client.close()
    finally:
        system.end()
    return found


async def _round(
    system: KvorumSystem, clients: Sequence[AsyncClient], case: Case, seconds: float
) -> int:
    """Run all clients for `seconds` and return the number of transactions."""
    table = await clients[0]._caller.table("bench", None)
    tags = _tags(table.group_of, table.groups)
    count_before = len(case.latencies_ms)
    end = time.monotonic() + seconds

    async def work(kv: AsyncClient, randomness: random.Random) -> None:
        attempts = 0

        async def increment_keys(t: Transaction) -> None:
            nonlocal attempts
            attempts += 1
            for key in keys:
                item = await t.get(key)
                t.put(key, str(1 if item is None else int(item.value) + 1))

        pick, keys = randomness.randrange, list[str]()
        while time.monotonic() < end:
            groups = randomness.sample(table.groups, max(1, case.participants))
            keys[:] = [f"{{{tags[group]}}}{case.keys}/{pick(case.keys)}" for group in groups]
            began, attempts = time.perf_counter(), 0
            if case.participants:
                await kv.run_transaction(increment_keys, protocol=case.protocol)
            else:
                await kv.put(f"{keys[0]}/put", "0")
            case.latencies_ms.append((time.perf_counter() - began) * 1000)
            case.attempts.append(max(1, attempts))

    before, own = sum(map(cpu_seconds, system.processes)), cpu_seconds(os.getpid())
    started = time.monotonic()
    generators = [random.Random(random.random()) for _ in clients]
    await asyncio.gather(*map(work, clients, generators, strict=True))
    elapsed = time.monotonic() - started
    count = len(case.latencies_ms) - count_before
    case.per_second.append(count / elapsed)
    case.servers_cpu_us.append((sum(map(cpu_seconds, system.processes)) - before) / count * 1e6)
    case.client_cpu_us.append((cpu_seconds(os.getpid()) - own) / count * 1e6)
    return count


def _tags(group_of: Callable[[bytes], int], groups: Sequence[int]) -> dict[int, str]:
    """Return, for each partition's group, a ``{tag}`` that places a key in that partition."""
    tags: dict[int, str] = {}
    number = 0
    while len(tags) < len(groups):
        tags.setdefault(group_of(b"%d" % number), str(number))
        number += 1
    return tags


def describe(case: Case) -> str:
    """Return one line with the parameters of `case` and its most recently measured throughput."""
    label = (
        f"{case.participants} partitions, {case.protocol}" if case.participants else "plain puts"
    )
    return f"{label}, {case.keys:,} keys: {case.per_second[-1]:,.0f} per second"


def _p99(values: Sequence[float]) -> float:
    return quantiles(values, n=100)[98]


def table(cases: Sequence[Case]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    times = "p50 ms | p99 ms | max ms | attempts, mean / p99 | CPU µs"
    rates = "per second | relative to puts"
    yield f"| partitions | protocol | keys per partition | {rates} | {times} |"
    yield "|---" * 10 + "|"
    for case in cases:
        minimum, maximum = min(case.per_second), max(case.per_second)
        ratios = [
            one / puts for one, puts in zip(case.per_second, cases[0].per_second, strict=True)
        ]
        fields = (
            str(case.participants or "plain puts"),
            case.protocol if case.participants > 1 else "",
            f"{case.keys:,}",
            f"{median(case.per_second):,.0f} ({minimum:,.0f}..{maximum:,.0f})",
            f"{median(ratios):.2f} ({min(ratios):.2f}..{max(ratios):.2f})",
            f"{median(case.latencies_ms):.1f}",
            f"{_p99(case.latencies_ms):,.1f}",
            f"{max(case.latencies_ms):,.0f}",
            f"{fmean(case.attempts):.1f} / {_p99(case.attempts):.0f}",
            f"{median(case.servers_cpu_us):,.0f} + {median(case.client_cpu_us):,.0f}",
        )
        yield f"| {' | '.join(fields)} |"
