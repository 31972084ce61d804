"""Estimate the capacity of nine nodes from the CPU time per put of the busiest one."""

import asyncio
import os
import random
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from bench.large import Results
from bench.load import KEY_COUNT, VALUE_BYTES, cpu_seconds, key_of
from kvorum import AsyncClient
from tests.kit.cluster import Cluster, running_cluster

SHAPES = ((3, 1), (9, 9), (9, 18), (9, 36))
"""Pairs of nodes and partitions. The first is the baseline."""
CLIENTS_PER_NODE, PUTS_PER_CLIENT = 5, 25
BALANCING_SECONDS, WARM_UP_SECONDS = 20, 5


async def measure(
    directory: Path, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    """Load the clusters in turn. The clients get one core, and the nodes share the others."""
    results, clusters = Results(), {}
    own_core, *other_cores = os.sched_getaffinity(0)
    async with AsyncExitStack() as stack:
        os.sched_setaffinity(0, other_cores or [own_core])  # the nodes inherit it
        for nodes, partitions in SHAPES:
            (data := directory / f"{nodes}-{partitions}").mkdir()
            started = running_cluster(data, nodes, options=("--partitions", str(partitions)))
            clusters[nodes, partitions] = await stack.enter_async_context(started)
        os.sched_setaffinity(0, [own_core])
        await asyncio.sleep(BALANCING_SECONDS)
        for number in range(rounds):
            order = SHAPES[::-1] if number % 2 else SHAPES
            costs = {shape: await _cost_us(clusters[shape], seconds) for shape in order}
            log(str(costs))
            for nodes, partitions in SHAPES[1:]:
                capacity = costs[SHAPES[0]] / costs[nodes, partitions]
                results.add({f"capacity of {nodes} nodes, {partitions} partitions": capacity})
    return results


async def _cost_us(cluster: Cluster, seconds: float) -> float:
    puts, is_running = 0, True

    async def write(kv: AsyncClient) -> None:
        nonlocal puts
        while is_running:
            await kv.put(key_of(random.randrange(KEY_COUNT)), bytes(VALUE_BYTES))
            puts += 1

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        for _ in range(CLIENTS_PER_NODE * len(cluster.nodes)):
            kv = await stack.enter_async_context(cluster.client())
            for _ in range(PUTS_PER_CLIENT):
                tasks.create_task(write(kv))
        await asyncio.sleep(WARM_UP_SECONDS)
        puts, before = 0, {node.pid: cpu_seconds(node.pid) for node in cluster.nodes}
        await asyncio.sleep(seconds)
        is_running = False
        return 1e6 * max(cpu_seconds(pid) - used for pid, used in before.items()) / puts
