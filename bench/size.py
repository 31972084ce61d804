"""Measure memory, restart time and the cost of a hot key with a million keys.

The benchmark loads the keys and reads each node's resident memory. After SIGTERM and again after
SIGKILL, it measures the time from process start until a linearizable get and a put succeed. Finally
it overwrites one key 300,000 times and compares reads of that key and of another in alternating
rounds.
"""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from bench.load import Job, Measurement, key_of
from bench.machine import resident_megabytes
from bench.systems import KvorumSystem, Testbed, stop_nodes

READ_ROUNDS = 3
READ_SECONDS = 1.0
READS_IN_FLIGHT = 64


@dataclass(frozen=True, slots=True)
class Read:
    """The elapsed time and server CPU time per read of one key."""

    elapsed_us: float
    servers_us: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """The results of the size benchmark. Each list has one value per node."""

    keys: int
    load_seconds: float
    resident_megabytes: list[float]
    stop_seconds: float
    restart_seconds: float
    restart_after_kill_seconds: float
    resident_after_restart_megabytes: list[float]
    overwrites: int
    overwrites_per_second: float
    read_overwritten: Read
    read_other: Read
    resident_peak_megabytes: list[float]


async def measure(
    system: KvorumSystem, keys: int, overwrites: int, log: Callable[[str], None]
) -> Size:
    """Load `keys` keys, restart the cluster, and overwrite one key `overwrites` times."""
    async with Testbed([system]) as testbed:
        client = testbed.clients[0]
        log(f"writing {keys:,} keys")
        loaded = await client.run(Job(operation="fill", keys=keys))
        resident = _resident(system)
        log("restarting")
        stopped = await stop_nodes(system.cluster, signal.SIGTERM)
        restarted = await _seconds_until_serving(system, keys)
        await stop_nodes(system.cluster, signal.SIGKILL)
        restarted_after_kill = await _seconds_until_serving(system, keys)
        resident_again = _resident(system)
        log(f"overwriting a key {overwrites:,} times")
        hot = await client.run(
            Job(operation="put", keys=1, calls_max=overwrites, seconds=3600, in_flight=256)
        )
        log("reading the overwritten key")
        overwritten: list[Measurement] = []
        other: list[Measurement] = []
        for _ in range(READ_ROUNDS):
            for key, found in ((0, overwritten), (keys // 2, other)):
                found.append(await client.run(_reading(system, key)))
        return Size(
            keys=keys,
            load_seconds=loaded.seconds,
            resident_megabytes=resident,
            stop_seconds=round(stopped, 3),
            restart_seconds=round(restarted, 3),
            restart_after_kill_seconds=round(restarted_after_kill, 3),
            resident_after_restart_megabytes=resident_again,
            overwrites=hot.operations,
            overwrites_per_second=hot.per_second,
            read_overwritten=_read(overwritten),
            read_other=_read(other),
            resident_peak_megabytes=_resident(system, peak=True),
        )


async def _seconds_until_serving(system: KvorumSystem, keys: int) -> float:
    """Start all nodes and return the seconds until they serve a read and a write."""
    started = time.monotonic()
    system.cluster.start()
    async with system.cluster.client() as client:
        item = await client.get(key_of(keys - 1))
        assert item is not None, "the last key is missing after the restart"
        await client.put(item.key, item.value)
    return time.monotonic() - started


def _resident(system: KvorumSystem, *, peak: bool = False) -> list[float]:
    return [round(resident_megabytes(process, peak=peak), 1) for process in system.processes]


def _reading(system: KvorumSystem, key: int) -> Job:
    return Job(
        operation="get",
        first_key=key,
        keys=1,
        seconds=READ_SECONDS,
        warm_up_seconds=READ_SECONDS / 4,
        in_flight=READS_IN_FLIGHT,
        servers=system.processes,
    )


def _read(rounds: list[Measurement]) -> Read:
    return Read(
        elapsed_us=round(median(1e6 / one.per_second for one in rounds), 2),
        servers_us=round(median(one.servers_cpu_us for one in rounds), 2),
    )
