"""Measure what it costs to store and replicate incompressible 8 KiB values in one partition.

1. Load one node: disk use, bytes written and CPU time.
2. Add a second member, and save a backup: elapsed and CPU time.
3. Add a third. Restart with slow reads, and get uncached keys: the leader's longest pause.
4. Stop a follower, write as much data again, and start it: the data that it receives.

Each round uses a new cluster. A baseline runs only the load and the addition of a member.

The benchmark requires Linux and a C compiler.
"""

import asyncio
import random
import re
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from bench import large
from bench.large import TIMEOUT_SECONDS, VALUE_BYTES, Results
from bench.load import written_bytes
from kvorum_server.config.options import GIB
from tests.kit.cluster import Cluster, NodeProcess, loopback
from tests.kit.cpu_time import cpu_seconds
from tests.kit.preload import preloading

OPTIONS = ("--snapshot-bytes-per-second", "1GiB")
SLOW_READS = Path(__file__).with_name("slow_reads.c")
GROUP = 1
COLD_GETS = 1500
POLL_SECONDS = 0.1
QUIET_SECONDS = 1.5


async def measure(
    directory: Path, gib: float, rounds: int, baseline: Path | None, log: Callable[[str], None]
) -> Results:
    """Run all phases with `gib` GiB of values, in alternation with the packages in `baseline`."""
    keys = max(10, int(gib * GIB) // VALUE_BYTES)
    results = Results()
    for number in range(1, rounds + 1):
        found = await _round(directory / "current", keys, None)
        if baseline:
            for name, other in (await _round(directory / "baseline", keys, baseline)).items():
                found[f"{name}, baseline"] = other
                if "CPU" in name:
                    found[f"{name}, relative to the baseline"] = found[name] / other
        log(f"round {number}: {found}")
        results.add(found)
    return results


async def _round(directory: Path, keys: int, baseline: Path | None) -> dict[str, float]:
    directory.mkdir()
    cluster = Cluster(directory, 1, options=OPTIONS)
    cluster.nodes[0].modules = baseline
    try:
        found = await _load(cluster, keys)
        found |= await _add_member(cluster)
        if not baseline:
            found |= await _back_up(cluster, directory / "backup")
            await _add_member(cluster)
            found |= await _get_cold_keys(cluster, keys)
            found |= await _miss_writes(cluster, keys)
    finally:
        cluster.end()
    shutil.rmtree(directory)
    return found


async def _load(cluster: Cluster, keys: int) -> dict[str, float]:
    (node,), size = cluster.nodes, keys * VALUE_BYTES
    cluster.start()
    await cluster.ready()
    cpu, written = cpu_seconds(node.pid), written_bytes(node.pid)
    await large.load(cluster, keys)
    await _wait_until_quiet(cluster)
    return {
        "state on disk per loaded byte": large.disk_bytes(node.data / "state") / size,
        "log on disk per loaded byte": large.disk_bytes(node.data / "log") / size,
        "bytes written per loaded byte": (written_bytes(node.pid) - written) / size,
        "CPU seconds of the load": cpu_seconds(node.pid) - cpu,
    }


async def _back_up(cluster: Cluster, path: Path) -> dict[str, float]:
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        started = time.monotonic()
        with path.open("wb") as file:
            await kv.backup(file)
        return {"seconds of a backup": time.monotonic() - started}


async def _add_member(cluster: Cluster) -> dict[str, float]:
    first, (location,) = cluster.nodes[0], loopback(1)
    arguments = ["--join", first.address, *OPTIONS]
    node = NodeProcess(f"n{len(cluster.nodes) + 1}", location, first.data.parent, arguments)
    node.modules = first.modules
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        cluster.nodes.append(node)
        node.start()
        while await cluster.status(node) is None:
            assert node.running, node.log
        before = sum(cpu_seconds(one.pid) for one in cluster.nodes)
        started = time.monotonic()
        await kv.add_member(node.name, node.address)
        while True:
            membership = await kv.membership()
            voters = min(len(group.voters) for group in membership.groups)
            if membership.settled and voters == len(cluster.nodes):
                break
            assert all(one.running for one in cluster.nodes), "a node has exited"
            await asyncio.sleep(POLL_SECONDS)
        seconds = time.monotonic() - started
    await _wait_until_quiet(cluster)
    cpu = sum(cpu_seconds(one.pid) for one in cluster.nodes) - before
    return {
        "seconds of adding a member": seconds,
        "CPU seconds of adding a member, both nodes": cpu,
    }


async def _get_cold_keys(cluster: Cluster, keys: int) -> dict[str, float]:
    with preloading(SLOW_READS, cluster.nodes[0].data.parent):
        await _restart(cluster)
    leader, pauses = await cluster.leader(), []
    wanted = [large.key(number) for number in random.sample(range(keys), min(keys, COLD_GETS))]
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv, cluster.client() as observer:
        await kv.get(large.key(0))
        before = (await observer.status(leader.address)).groups[GROUP].term
        started, gets = time.perf_counter(), asyncio.ensure_future(kv.get_many(wanted))
        while not pauses or not gets.done():
            sent = time.perf_counter()
            await observer.status(leader.address)
            pauses.append((time.perf_counter() - sent) * 1000)
            await asyncio.sleep(0.005)
        await gets
        seconds = time.perf_counter() - started
        await cluster.ready()
        after = (await observer.status(leader.address)).groups[GROUP].term
    await _restart(cluster)
    return {
        "cold gets, seconds": seconds,
        "cold gets, slowest status request to the leader in ms": max(pauses),
        "cold gets, elections": after - before,
    }


async def _miss_writes(cluster: Cluster, keys: int) -> dict[str, float]:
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
        await asyncio.sleep(POLL_SECONDS)
    received = _loopback_bytes() - received
    snapshots = re.findall(rf"snapshot installed.* group={GROUP}", follower.log[offset:])
    return {
        "catch-up, snapshots": len(snapshots),
        "catch-up, traffic per missed byte": received / (keys * VALUE_BYTES),
        "catch-up, CPU seconds of the leader": cpu_seconds(leader.pid) - cpu,
        "catch-up, CPU seconds of the follower": cpu_seconds(follower.pid),
    }


async def _restart(cluster: Cluster) -> None:
    cluster.end()
    cluster.start()
    await cluster.ready()
    await cluster.caught_up()
    await _wait_until_quiet(cluster)


async def _wait_until_quiet(cluster: Cluster) -> None:
    """Wait for the end of flushes and compactions."""
    before = -GIB
    while (
        now := sum(written_bytes(one.pid) for one in cluster.nodes if one.running)
    ) > before + 1e6:
        before = now
        await asyncio.sleep(QUIET_SECONDS)


def _loopback_bytes() -> int:
    """Return the traffic of the loopback interface, which includes that of other programs."""
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])
