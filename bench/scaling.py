"""Estimate the capacity of nine nodes from the CPU time per put of the busiest one.

The clients get one core and the nodes share another, so that the nodes are saturated. Clusters are
paused while another is measured.

The estimate is rough: it ignores disks and the network, and sharing a core changes batch sizes and
hides uneven load.
"""

import asyncio
import os
import random
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from bench.large import Results
from bench.load import KEY_COUNT, VALUE_BYTES, key_of
from kvorum import AsyncClient
from kvorum_server.config.options import Config
from tests.kit.cluster import Cluster, eventually, forking_nodes, running_cluster
from tests.kit.cpu_time import cpu_seconds

SHAPES = ((3, 1), (9, 9), (9, 36))
"""Pairs of nodes and partitions. The first is the baseline."""
CLIENTS_PER_NODE, PUTS_PER_CLIENT = 5, 25
WARM_UP_PUTS = 10
"""Per writer. The writers start together, so their first batches are unusually large."""


async def measure(
    directory: Path, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    """Load the clusters in turn, and return their capacities relative to the baseline."""
    results, clusters, cores = Results(), {}, os.sched_getaffinity(0)
    async with AsyncExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, [max(cores)])  # the nodes inherit it
        stack.enter_context(forking_nodes(process_group=0))
        for nodes, partitions in SHAPES:
            (data := directory / f"{nodes}-{partitions}").mkdir()
            options = _options(nodes, partitions)
            cluster = await stack.enter_async_context(running_cluster(data, nodes, options=options))
            await _fill(cluster)
            _signal(cluster, signal.SIGSTOP)
            clusters[nodes, partitions] = cluster
        os.sched_setaffinity(0, [min(cores)])
        for number in range(rounds):
            busiest = {}
            for shape in SHAPES[::-1] if number % 2 else SHAPES:
                _signal(clusters[shape], signal.SIGCONT)
                costs = await _costs_us(clusters[shape], seconds)
                _signal(clusters[shape], signal.SIGSTOP)
                log(f"{shape}: us per put and node: {[round(cost, 1) for cost in costs]}")
                busiest[shape] = max(costs)
            for nodes, partitions in SHAPES[1:]:
                capacity = busiest[SHAPES[0]] / busiest[nodes, partitions]
                results.add({f"capacity of {nodes} nodes, {partitions} partitions": capacity})
    return results


def _options(nodes: int, partitions: int) -> list[str]:
    # With a ninth of a core, normal ticks would take nine times their real share of the CPU time.
    tick_ms = nodes * Config().tick_ms
    return [f"--partitions={partitions}", f"--tick-ms={tick_ms}", "--preferred-leader-wait-ms=500"]


def _signal(cluster: Cluster, number: signal.Signals) -> None:
    for node in cluster.nodes:
        node.signal(number)


async def _fill(cluster: Cluster) -> None:
    """Create every key, because replacing a key costs more than creating it."""
    async with cluster.client() as kv:
        await asyncio.gather(*(kv.put(key_of(key), bytes(VALUE_BYTES)) for key in range(KEY_COUNT)))


async def _is_balanced(kv: AsyncClient) -> bool:
    """Return whether every partition has a leader, and the nodes lead equal shares."""
    status = await kv.cluster_status()
    led = [sum(one.role == "leader" for one in node.groups if one.group) for node in status.nodes]
    return sum(led) == len(await kv.partitions()) and max(led) - min(led) <= 1


async def _costs_us(cluster: Cluster, seconds: float) -> list[float]:
    """Return each node's CPU time divided by the puts of the whole cluster."""
    puts, is_running = 0, True

    async def write(kv: AsyncClient) -> None:
        nonlocal puts
        while is_running:
            await kv.put(key_of(random.randrange(KEY_COUNT)), bytes(VALUE_BYTES))
            puts += 1

    async def is_warm() -> bool:
        return puts >= WARM_UP_PUTS * PUTS_PER_CLIENT * len(clients)

    clients = [cluster.client() for _ in range(CLIENTS_PER_NODE * len(cluster.nodes))]
    await eventually(lambda: _is_balanced(clients[0]), "the leaders are balanced")
    async with asyncio.TaskGroup() as tasks:
        for kv in clients * PUTS_PER_CLIENT:
            tasks.create_task(write(kv))
        await eventually(is_warm, "the cluster is warm")
        puts, before = 0, {node.pid: cpu_seconds(node.pid) for node in cluster.nodes}
        await asyncio.sleep(seconds)
        is_running = False
        costs = [1e6 * (cpu_seconds(pid) - used) / puts for pid, used in before.items()]
    await asyncio.gather(*(kv.close() for kv in clients))
    return costs
