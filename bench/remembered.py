"""Compare a node that remembers --keys job keys with one that remembers a tenth as many.

The benchmark measures the time of a put with a new key and with a remembered one, and the nodes'
memory. The jobs of the keys stay in their queue.
"""

import contextlib
import tempfile
import time
from collections.abc import Callable
from itertools import batched
from pathlib import Path
from random import Random

from bench.large import TIMEOUT_SECONDS, Results
from bench.machine import resident_megabytes
from kvorum import AsyncClient, Queue
from kvorum_server.config.options import MIB
from tests.kit.cluster import Cluster

REMEMBER_SECONDS = 30 * 86_400
FILL_JOBS = 10_000
TURNS, TURN_PUTS = 10, 100
"""The nodes alternate in a round, because the machine's speed drifts."""


async def measure(directory: Path, keys: int, rounds: int, log: Callable[[str], None]) -> Results:
    """Fill both nodes, then measure them in alternating order."""
    results, random = Results(), Random(1)
    nodes: dict[int, tuple[Cluster, Queue]] = {}
    async with contextlib.AsyncExitStack() as stack:
        for count in (keys // 10, keys):
            data = stack.enter_context(tempfile.TemporaryDirectory(dir=directory))
            cluster = Cluster(Path(data), 1)
            stack.callback(cluster.end)
            cluster.start()
            kv = AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS)
            queue = (await stack.enter_async_context(kv)).queue("files")
            for names in batched(map(_name, range(count)), FILL_JOBS, strict=False):
                await queue.put_many(names, keys=names, remember=REMEMBER_SECONDS)
            nodes[count] = cluster, queue
            log(f"added {count:,} keys")
        for _ in range(rounds):
            values = {}
            for what, is_new in (("new", True), ("remembered", False)):
                seconds = dict.fromkeys(nodes, 0.0)
                for turn in range(TURNS):
                    for count in sorted(nodes, reverse=turn % 2 == 1):
                        seconds[count] += await _put(nodes[count][1], count, random, is_new=is_new)
                values[f"put of a {what} key, ratio of times"] = seconds[keys] / seconds[keys // 10]
            memory = {
                count: resident_megabytes(cluster.nodes[0].pid) * 1e6 / MIB
                for count, (cluster, _) in nodes.items()
            }
            values |= {f"memory with {count:,} keys, MiB": size for count, size in memory.items()}
            values["memory, ratio"] = memory[keys] / memory[keys // 10]
            log(str(values))
            results.add(values)
    return results


def _name(number: int) -> str:
    return f"uploads/{number:08}.csv"


async def _put(queue: Queue, count: int, random: Random, *, is_new: bool) -> float:
    """Return the seconds for puts whose keys are spread over those of the fill."""
    started = time.monotonic()
    for _ in range(TURN_PUTS):
        name = _name(random.randrange(count)) + (f".{random.random()}" if is_new else "")
        job = await queue.put(name, key=name, remember=REMEMBER_SECONDS)
        assert bool(job) == is_new, f"the put of {name} has returned {job}"
    return time.monotonic() - started
