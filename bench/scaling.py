"""Estimate the capacity of nine nodes from the CPU time per put of the busiest one.

The clients get one core and the nodes share another, so that the nodes are saturated. Clusters are
paused while another is measured.

The estimate is rough: it ignores disks and the network, and sharing a core changes batch sizes and
hides uneven load.

With --baseline, the benchmark instead compares the leader of three nodes with that revision's.
"""

import asyncio
import os
import random
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from typing import NamedTuple

from bench.large import Results
from bench.load import KEY_COUNT, VALUE_BYTES, key_of
from bench.systems import baseline_packages
from kvorum import AsyncClient
from kvorum_server.config.options import Config
from tests.kit.cluster import Cluster, eventually, forking_nodes
from tests.kit.cpu_time import cpu_seconds


class Shape(NamedTuple):
    nodes: int
    partitions: int
    modules: Path | None = None


class Load(NamedTuple):
    clients_per_node: int
    puts_per_client: int


SMALL, LARGE = Shape(3, 1), (Shape(9, 9), Shape(9, 36))
LOADS = (Load(20, 1), Load(5, 25), Load(3, 250))
WARM_UP_PUTS = 10
"""Per writer. The writers start together, so their first batches are unusually large."""


async def measure(
    directory: Path, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    """Return the capacities of the large clusters relative to the small one."""
    results = Results()
    for load, costs in await _busiest_costs(directory, (SMALL, *LARGE), seconds, rounds, log):
        for shape in LARGE:
            name = f"capacity with {shape.partitions} partitions, {load.puts_per_client} in flight"
            results.add({name: costs[SMALL] / costs[shape]})
    return results


async def against_revision(
    directory: Path, seconds: float, rounds: int, baseline: Path, log: Callable[[str], None]
) -> Results:
    """Return the leader's CPU time per put, relative to that of the revision in `baseline`."""
    results, other = Results(), SMALL._replace(modules=baseline_packages(baseline, directory))
    for load, costs in await _busiest_costs(directory, (SMALL, other), seconds, rounds, log):
        name = f"leader's CPU time, {load.puts_per_client} in flight"
        results.add({name: costs[SMALL] / costs[other]})
    return results


async def _busiest_costs(
    directory: Path,
    shapes: tuple[Shape, ...],
    seconds: float,
    rounds: int,
    log: Callable[[str], None],
) -> list[tuple[Load, dict[Shape, float]]]:
    """Load the clusters in turn. Return the microseconds per put, for each load and round."""
    measured, clusters, cores = [], {}, os.sched_getaffinity(0)
    async with AsyncExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, [max(cores)])  # the nodes inherit it
        stack.enter_context(forking_nodes(process_group=0))
        for number, shape in enumerate(shapes):
            (data := directory / str(number)).mkdir()
            cluster = Cluster(data, shape.nodes, options=_options(shape.nodes, shape.partitions))
            for node in cluster.nodes:
                node.modules = shape.modules
            stack.callback(cluster.end)
            cluster.start()
            await cluster.ready()
            await _fill(cluster)
            _signal(cluster, signal.SIGSTOP)
            clusters[shape] = cluster
        os.sched_setaffinity(0, [min(cores)])
        for load, number in product(LOADS, range(rounds)):
            busiest = {}
            for shape in shapes[::-1] if number % 2 else shapes:
                _signal(clusters[shape], signal.SIGCONT)
                costs = await _costs_us(clusters[shape], load, seconds)
                _signal(clusters[shape], signal.SIGSTOP)
                log(f"{load}, {shape}: us per put and node: {[round(cost, 1) for cost in costs]}")
                busiest[shape] = max(costs)
            measured.append((load, busiest))
    return measured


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


async def _open_sessions(kv: AsyncClient) -> None:
    """Write to every partition, because a client's first write there costs much more."""
    keys = {(await kv.partition_of(key)).group: key for key in map(key_of, range(1000))}
    await asyncio.gather(*(kv.put(key, bytes(VALUE_BYTES)) for key in keys.values()))


async def _costs_us(cluster: Cluster, load: Load, seconds: float) -> list[float]:
    """Return each node's CPU time divided by the puts of the whole cluster."""
    puts, is_running = 0, True

    async def write(kv: AsyncClient) -> None:
        nonlocal puts
        while is_running:
            await kv.put(key_of(random.randrange(KEY_COUNT)), bytes(VALUE_BYTES))
            puts += 1

    async def is_warm() -> bool:
        return puts >= WARM_UP_PUTS * load.puts_per_client * len(clients)

    clients = [cluster.client() for _ in range(load.clients_per_node * len(cluster.nodes))]
    await eventually(lambda: _is_balanced(clients[0]), "the leaders are balanced")
    await asyncio.gather(*map(_open_sessions, clients))
    async with asyncio.TaskGroup() as tasks:
        for kv in clients * load.puts_per_client:
            tasks.create_task(write(kv))
        await eventually(is_warm, "the cluster is warm")
        puts, before = 0, {node.pid: cpu_seconds(node.pid) for node in cluster.nodes}
        await asyncio.sleep(seconds)
        is_running = False
        costs = [1e6 * (cpu_seconds(pid) - used) / puts for pid, used in before.items()]
    await asyncio.gather(*(kv.close() for kv in clients))
    return costs
