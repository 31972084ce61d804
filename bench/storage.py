"""Measure what it costs to store and replicate incompressible 8 KiB values in one partition.

1. Load one node: disk use, bytes written and CPU time.
2. Add a second member: CPU time. Then add a third.
3. Restart the nodes with slow reads, and get uncached keys: the leader's longest pause.
4. Stop a follower, write as much data again, and start it: the data that it receives.
"""

import asyncio
import contextlib
import os
import random
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from bench import large
from bench.large import TIMEOUT_SECONDS, VALUE_BYTES, Result
from bench.load import cpu_seconds
from kvorum_server.config import GIB
from tests.kit.cluster import Cluster, NodeProcess, loopback

COLD_GETS = 1500
QUIET_SECONDS = 1.5


async def measure(directory: Path, gib: float, baseline: Path | None) -> list[Result]:
    """Run all phases with `gib` GiB of values. The nodes run the code in `baseline`, if given."""
    cluster = Cluster(directory, 1, options=large.OPTIONS)
    cluster.nodes[0].modules = baseline
    keys = max(10, int(gib * GIB) // VALUE_BYTES)
    results: list[Result] = []
    try:
        for phase in (_load, _add_members, _get_cold_keys, _miss_writes):
            found = await phase(cluster, keys)
            print(*(result.describe() for result in found), sep="\n", flush=True)
            results += found
    finally:
        cluster.end()
    return results


async def _load(cluster: Cluster, keys: int) -> list[Result]:
    (node,), size = cluster.nodes, keys * VALUE_BYTES
    cluster.start()
    await cluster.ready()
    cpu, written = cpu_seconds(node.pid), _written_bytes(node)
    await large.load(cluster, keys)
    await _wait_until_quiet(cluster)
    return [
        Result("state on disk after the load", large.disk_bytes(node.data / "state") / size, "x"),
        Result("log on disk after the load", large.disk_bytes(node.data / "log") / size, "x"),
        Result("bytes written for the load", (_written_bytes(node) - written) / size, "x"),
        Result("CPU time of the load", cpu_seconds(node.pid) - cpu, "s"),
    ]


async def _add_members(cluster: Cluster, _keys: int) -> list[Result]:
    first = cluster.nodes[0]
    cpu: list[float] = []
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        for number, location in enumerate(loopback(2), start=2):
            arguments = ["--join", first.address, *large.OPTIONS]
            node = NodeProcess(f"n{number}", location, first.data.parent, arguments)
            node.modules = first.modules
            cluster.nodes.append(node)
            node.start()
            while await cluster.status(node) is None:
                assert node.running, node.log
            before = sum(cpu_seconds(one.pid) for one in cluster.nodes)
            await kv.add_member(node.name, node.address)
            await large.wait_for_voters(kv, number, cluster.nodes)
            await _wait_until_quiet(cluster)
            cpu.append(sum(cpu_seconds(one.pid) for one in cluster.nodes) - before)
    return [Result("CPU time of adding a member, both nodes", cpu[0], "s")]


async def _get_cold_keys(cluster: Cluster, keys: int) -> list[Result]:
    with _slow_reads(cluster.nodes[0].data.parent):
        await _restart(cluster)
    leader, pauses = await cluster.leader(), []
    wanted = [large.key(number) for number in random.sample(range(keys), min(keys, COLD_GETS))]
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv, cluster.client() as observer:
        await kv.get(large.key(0))
        before = (await observer.status(leader.address)).groups[large.GROUP].term
        started, gets = time.perf_counter(), asyncio.ensure_future(kv.get_many(wanted))
        while not pauses or not gets.done():
            sent = time.perf_counter()
            await observer.status(leader.address)
            pauses.append((time.perf_counter() - sent) * 1000)
            await asyncio.sleep(0.005)
        await gets
        seconds = time.perf_counter() - started
        await cluster.ready()
        after = (await observer.status(leader.address)).groups[large.GROUP].term
    await _restart(cluster)
    return [
        Result("cold gets", seconds, "s"),
        Result("cold gets, slowest status request to the leader", max(pauses), "ms"),
        Result("cold gets, elections", after - before, "terms"),
    ]


async def _miss_writes(cluster: Cluster, keys: int) -> list[Result]:
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    follower.kill()
    await large.load(cluster, keys)
    await _wait_until_quiet(cluster)
    target, offset = await cluster.applied(leader), len(follower.log)
    cpu, received = cpu_seconds(leader.pid), _loopback_bytes()
    follower.start()
    while await cluster.applied(follower) < target:
        assert follower.running, follower.log
        await asyncio.sleep(large.POLL_SECONDS)
    received = _loopback_bytes() - received
    snapshots = re.findall(rf"snapshot installed.* group={large.GROUP}", follower.log[offset:])
    return [
        Result("catch-up, snapshots", len(snapshots), "snapshots"),
        Result("catch-up, traffic per missed byte", received / (keys * VALUE_BYTES), "x"),
        Result("catch-up, CPU time of the leader", cpu_seconds(leader.pid) - cpu, "s"),
        Result("catch-up, CPU time of the follower", cpu_seconds(follower.pid), "s"),
    ]


@contextlib.contextmanager
def _slow_reads(directory: Path) -> Iterator[None]:
    """Add 1 ms to the reads of the nodes that start during the block."""
    if shutil.which("cc") is None:
        raise SystemExit("the benchmark needs a C compiler; install one as 'cc'")
    library, source = directory / "slow_reads.so", Path(__file__).with_name("slow_reads.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    os.environ["LD_PRELOAD"] = str(library)
    try:
        yield
    finally:
        del os.environ["LD_PRELOAD"]


async def _restart(cluster: Cluster) -> None:
    cluster.end()
    cluster.start()
    await cluster.ready()
    await cluster.caught_up()
    await _wait_until_quiet(cluster)


async def _wait_until_quiet(cluster: Cluster) -> None:
    """Wait for the end of flushes and compactions."""
    before = -GIB
    while (now := sum(_written_bytes(one) for one in cluster.nodes if one.running)) > before + 1e6:
        before = now
        await asyncio.sleep(QUIET_SECONDS)


def _written_bytes(node: NodeProcess) -> int:
    counters = Path(f"/proc/{node.pid}/io").read_text()
    return int(counters.partition("\nwrite_bytes:")[2].split()[0])


def _loopback_bytes() -> int:
    """Return the traffic of the loopback interface, which includes that of other programs."""
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])
