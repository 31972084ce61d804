"""Compare puts during background work with puts on an otherwise idle cluster.

Three clusters are measured in alternation, so that machine noise affects all equally: a baseline,
one that checkpoints continuously, and one with ten times the keys. A follower of the second is then
killed and kept down until the log has been truncated past its position. Puts are measured from its
restart until it has installed a snapshot, with checkpoints disabled.

The baseline is quieter than a real cluster, which checkpoints after every 32 MiB of log.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.load import Job, Measurement
from bench.systems import ClientProcess, KvorumSystem, Testbed
from bench.throughput import Cell, Settings
from tests.kit.cluster import Cluster, NodeProcess

NO_CHECKPOINTS = (
    *("--checkpoint-bytes", "1024GiB"),
    *("--checkpoint-entries", "1000000000"),
    *("--log-bytes-max", "1024GiB"),
)
MANY_CHECKPOINTS = ("--checkpoint-bytes", "1MiB", "--log-tail-entries", "0")


@dataclass(frozen=True, slots=True)
class Case:
    """A kind of background work, its node options, and a multiplier for the key count."""

    title: str
    options: tuple[str, ...]
    times_keys: int = 1


CASES = (
    Case("baseline", NO_CHECKPOINTS),
    Case("continuous checkpoints", MANY_CHECKPOINTS),
    Case("ten times as many keys", NO_CHECKPOINTS, times_keys=10),
)
SNAPSHOT = "snapshot transfer to a follower"
SNAPSHOT_SECONDS = 0.5
"""The duration of each measurement during the snapshot transfer."""
IN_FLIGHT = 256


async def measure(directory: Path, settings: Settings, log: Callable[[str], None]) -> list[Cell]:
    """Return the measurements of each case, starting with the baseline."""
    systems = [KvorumSystem(_cluster(directory / str(n), case)) for n, case in enumerate(CASES)]
    async with Testbed(systems) as testbed:
        jobs: list[Job] = []
        for case, system, client in zip(CASES, systems, testbed.clients, strict=True):
            keys = settings.keys * case.times_keys
            log(f"{case.title}: writing {keys:,} keys")
            await client.run(Job(operation="fill", keys=keys))
            jobs.append(_puts(system, keys, settings.seconds, settings.warm_up_seconds))
        rounds: dict[str, list[Measurement]] = {case.title: [] for case in CASES}
        for number in range(1, settings.rounds + 1):
            for case, client, job in zip(CASES, testbed.clients, jobs, strict=True):
                log(f"{case.title}: round {number}/{settings.rounds}")
                rounds[case.title].append(await client.run(job))
        log(SNAPSHOT)
        rounds[SNAPSHOT] = await _during_snapshot(systems[1], testbed.clients[1], settings.keys)
    return [Cell(title, "put", IN_FLIGHT, tuple(found)) for title, found in rounds.items()]


def _cluster(directory: Path, case: Case) -> Cluster:
    directory.mkdir()
    return Cluster(directory, options=case.options)


def _puts(system: KvorumSystem, keys: int, seconds: float, warm_up_seconds: float = 0) -> Job:
    return Job(
        operation="put",
        in_flight=IN_FLIGHT,
        seconds=seconds,
        warm_up_seconds=warm_up_seconds,
        keys=keys,
        servers=system.processes,
    )


async def _during_snapshot(
    system: KvorumSystem, client: ClientProcess, keys: int
) -> list[Measurement]:
    """Measure repeatedly from a follower's restart until it has installed a snapshot."""
    cluster = system.cluster
    leader = await cluster.leader()
    follower, other = (node for node in cluster.nodes if node is not leader)
    _, missed = await _log_range(cluster, follower)
    follower.kill()
    while (await _log_range(cluster, leader))[0] <= missed + 1:
        await client.run(_puts(system, keys, SNAPSHOT_SECONDS))
    for node in (leader, other):
        node.kill()
        node.start(*NO_CHECKPOINTS)
    await cluster.ready()
    follower.start(*NO_CHECKPOINTS)
    found: list[Measurement] = []
    while "snapshot installed" not in follower.log:
        found.append(await client.run(_puts(system, keys, SNAPSHOT_SECONDS)))
    return found


async def _log_range(cluster: Cluster, node: NodeProcess) -> tuple[int, int]:
    """Return the first and last index of the node's log for partition 1."""
    status = await cluster.status(node)
    assert status is not None, f"{node.name} did not return its status"
    group = next(one for one in status.groups if one.group == 1)
    return group.log_first, group.log_last
