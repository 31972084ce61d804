"""Compare a node whose undo budget is full with one that has discarded the same writes.

Both nodes hold 10,000 keys of 900 bytes, and --gib sets the budget. The benchmark measures their
memory, their rates of lists and updates, and lists at old revisions.
"""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.large import TIMEOUT_SECONDS, Results
from bench.machine import resident_megabytes
from kvorum import AsyncClient, Delete, Put
from kvorum_server.config.options import GIB, MIB
from tests.kit.cluster import Cluster

KEYS, VALUE_BYTES = 10_000, 900
TXN_PUTS, TXN_DELETES, WRITERS = 100, 10, 32
TURNS = 10
"""The nodes alternate this often in a round, because the machine's speed drifts."""
AGE_SECONDS = 3
"""Replaces the hour for which revisions are kept regardless of the budget."""


async def measure(
    directory: Path, gib: float, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    """Write a budget of `gib` GiB to both nodes, then measure them in alternating order."""
    results, nodes, budget = Results(), [], int(gib * GIB)
    async with contextlib.AsyncExitStack() as stack:
        for name, size in (("no history", 0), ("full history", budget)):
            options = f"--history-age-ms {AGE_SECONDS}s --undo-age-ms 7d --undo-bytes-max {size}"
            data = stack.enter_context(tempfile.TemporaryDirectory(dir=directory))
            cluster = Cluster(Path(data), 1, options=options.split())
            stack.callback(cluster.end)
            cluster.start()
            kv = AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS)
            nodes.append((name, cluster, await stack.enter_async_context(kv)))
        await asyncio.gather(*(_fill(kv, budget) for _, _, kv in nodes))
        for _ in range(rounds):
            await asyncio.sleep(AGE_SECONDS + 1)  # the earlier writes are compacted meanwhile
            values = {}
            for what, work in (("lists", _list), ("updates", _update)):
                rates = dict.fromkeys((name for name, _, _ in nodes), 0.0)
                for _ in range(TURNS):
                    for name, _, kv in nodes:
                        rates[name] += await work(kv, seconds / TURNS)
                    nodes.reverse()
                values[f"{what}, ratio of rates"] = rates["full history"] / rates["no history"]
            for name, cluster, _ in nodes:
                values[f"memory, MiB: {name}"] = (
                    resident_megabytes(cluster.nodes[0].pid) * 1e6 / MIB
                )
            values |= await _old_lists(next(kv for name, _, kv in nodes if name == "full history"))
            log(str(values))
            results.add(values)
        for name, cluster, kv in nodes:
            (status,) = (await kv.cluster_status()).nodes
            results.add({f"database, MiB: {name}": status.state_bytes / MIB})
            cluster.nodes[0].kill()
            started = time.monotonic()
            cluster.start()
            await kv.put("ready", "")
            results.add({f"restart, seconds: {name}": time.monotonic() - started})
    return Results(dict(sorted(results.rounds.items())))


def _key(number: int) -> str:
    return f"/registry/pods/default/pod-{number % KEYS:05}"


async def _fill(kv: AsyncClient, size_bytes: int) -> None:
    """Overwrite the keys, and leave deleted keys between them."""
    doomed: list[str] = []
    for first in range(0, max(KEYS, size_bytes // VALUE_BYTES), TXN_PUTS):
        numbers, deletes = range(first, first + TXN_PUTS), [Delete(key) for key in doomed]
        doomed = [f"{_key(number)}-{number}" for number in numbers[:TXN_DELETES]]
        puts = [Put(key, os.urandom(VALUE_BYTES)) for key in (*map(_key, numbers), *doomed)]
        await kv.txn(then=[*puts, *deletes])


async def _list(kv: AsyncClient, seconds: float) -> float:
    started, count = time.monotonic(), 0
    while time.monotonic() < started + seconds:
        # On a busy cluster, the pages of a list are read at a past revision.
        revision = (await kv.put("ready", "")).revision - 1
        count += len([one async for one in kv.scan(prefix="/registry/", revision=revision)])
    return count / (time.monotonic() - started)


async def _old_lists(kv: AsyncClient) -> dict[str, float]:
    """Time one list at the latest revision, and at revisions whose deletes the node forgot."""
    (status,) = (await kv.cluster_status()).nodes
    partition = next(one for one in status.groups if one.revision)
    latest, oldest = partition.revision, max(1, partition.compacted_revision)
    values = {}
    # The oldest revisions are left out, because the node may compact them during the list.
    for percent in (0, 10, 90):
        revision, started = latest - (latest - oldest) * percent // 100, time.monotonic()
        async for _ in kv.scan(prefix="/registry/", revision=revision):
            pass
        values[f"list, seconds: {percent}% of the revisions ago"] = time.monotonic() - started
    return values


async def _update(kv: AsyncClient, seconds: float) -> float:
    started, count = time.monotonic(), 0

    async def write() -> None:
        nonlocal count
        while time.monotonic() < started + seconds:
            count += 1
            await kv.put(_key(count), os.urandom(VALUE_BYTES))

    await asyncio.gather(*(write() for _ in range(WRITERS)))
    return count / (time.monotonic() - started)
