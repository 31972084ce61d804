"""``python -m bench.failover``: measure the write outage after the leader fails under load.

A client keeps puts in flight, and the leader is killed (or otherwise disabled) at a random time.
The outage is the longest later interval without an acknowledged put. The time to the next response
would be too short, because responses from the old leader may still be in flight.

After each run, the fault is undone and the old leader catches up. Each run uses a new client that
knows all nodes and connects to the leader first.

A killed process closes its connections, so its peers notice immediately. Only timeouts detect a
stopped or partitioned one. Each node runs in a network namespace, which requires root.
"""

import argparse
import asyncio
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median
from typing import Protocol

from bench.load import Job
from bench.systems import ClientProcess, KvorumSystem, Testbed
from kvorum_proto.agreement import PROTOCOL_DEFAULT, PROTOCOLS
from tests.chaos.cluster import Settings, node_names
from tests.chaos.network import Network, enter, missing, network
from tests.chaos.topology import NetworkFaults, both_directions
from tests.kit.cluster import Cluster, NodeProcess

IN_FLIGHT = 64
LOAD_SECONDS = 4.0
FAULT_DELAY_SECONDS = (0.7, 1.3)
"""The range of the random delay before the fault, so that it does not align with ticks."""
KEYS = 10_000
CLIENT_HOST = "control"


class InjectedFault(Protocol):
    """A fault that is injected into the leader and undone before the next run."""

    def inject(self, victim: NodeProcess) -> None:
        """Inject the fault."""

    def undo(self, victim: NodeProcess) -> None:
        """Undo the fault. A process that has exited is restarted separately."""


class Kill:
    """A fault that kills the leader with SIGKILL."""

    def inject(self, victim: NodeProcess) -> None:
        victim.kill()

    def undo(self, victim: NodeProcess) -> None:
        """Do nothing; the process is restarted separately."""


class Stop:
    """Pauses a node with SIGSTOP and resumes it with SIGCONT."""

    def inject(self, victim: NodeProcess) -> None:
        victim.signal(signal.SIGSTOP)

    def undo(self, victim: NodeProcess) -> None:
        victim.signal(signal.SIGCONT)


class CutOff:
    """Drops all packets to and from a node."""

    def __init__(self, network: Network) -> None:
        self._network = network

    def inject(self, victim: NodeProcess) -> None:
        others = set(self._network.topology.hosts) - {victim.name}
        self._network.set(NetworkFaults(cuts=both_directions([victim.name], others)))

    def undo(self, victim: NodeProcess) -> None:
        assert victim.running, f"{victim.name} exited during a network partition"
        self._network.set(NetworkFaults())


async def measure(
    system: KvorumSystem, runs: int, log: Callable[[str], None], fault: InjectedFault
) -> list[float]:
    """Return the outages of `runs` leader failures, in milliseconds."""
    outages = []
    randomness = random.Random()
    async with Testbed([system]) as testbed:
        await testbed.clients[0].run(Job(operation="fill", keys=KEYS))
        for number in range(1, runs + 1):
            log(f"{system.name}: run {number} of {runs}")
            after_seconds = randomness.uniform(*FAULT_DELAY_SECONDS)
            outages.append(await _measure_outage(system, fault, after_seconds))
            await system.restore()
    return outages


async def _measure_outage(
    system: KvorumSystem, fault: InjectedFault, after_seconds: float
) -> float:
    job = Job(operation="put", in_flight=IN_FLIGHT, seconds=LOAD_SECONDS, keys=KEYS)
    victim = await system.leader()
    client = ClientProcess(system)
    await client.start()
    try:
        # An outage is a gap between responses, so the client must be running before the fault.
        await client.run(Job(operation="put", in_flight=1, seconds=0.1, keys=1))
        load = asyncio.create_task(client.run(job))
        await asyncio.sleep(after_seconds)
        injected_ns = time.monotonic_ns()
        try:
            fault.inject(victim)
            measurement = await load
        finally:
            fault.undo(victim)
    finally:
        await client.end()
    return longest_since(injected_ns, measurement.longest_gaps_ns) / 1e6


def longest_since(moment: int, gaps: Iterable[tuple[int, int]]) -> int:
    """Return the longest of the `gaps`, counting only their parts after `moment`.

    Each gap is a (start, end) pair.

    >>> longest_since(100, [(0, 90), (70, 105), (2000, 2030)])
    30
    """
    lengths = [end - max(begin, moment) for begin, end in gaps if end > moment]
    assert lengths, f"no put was acknowledged after the fault at {moment} ns; gaps: {gaps}"
    return max(lengths)


def main() -> int:
    """Run the measurement, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.failover",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--kind", choices=("kill", "stop", "partition"), default="kill", help="default: kill")
    add("--times", type=int, default=20, help="number of leader failures (default: 20)")
    add("--nodes", type=int, default=3, choices=(3, 4, 5), help="number of nodes (default: 3)")
    add("--consensus", choices=PROTOCOLS, default=PROTOCOL_DEFAULT, help="default: raft")
    add("--write-quorum", type=int, default=0, help="with paxos (default: a majority)")
    options = parser.parse_args()
    if reason := missing():
        parser.error(reason)
    # An exception removes the namespaces, and the default action of SIGTERM would not.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    settings = Settings(
        nodes=options.nodes, consensus=options.consensus, write_quorum=options.write_quorum
    )
    names = node_names(options.nodes)
    with (
        network((*names, CLIENT_HOST), 0) as net,
        tempfile.TemporaryDirectory(prefix="kvorum-failover-") as directory,
    ):
        enter(net.topology.namespace(CLIENT_HOST))
        cluster = Cluster(
            Path(directory),
            options.nodes,
            options=["--replicas", str(options.nodes), *settings.agreement()],
            locations=[net.location(name) for name in names],
        )
        faults: dict[str, InjectedFault] = {
            "kill": Kill(),
            "stop": Stop(),
            "partition": CutOff(net),
        }
        work = measure(KvorumSystem(cluster), options.times, print, faults[options.kind])
        found = sorted(asyncio.run(work))
    print(f"ms without an acknowledged write: {'  '.join(f'{one:.0f}' for one in found)}")
    print(
        f"{options.kind}: median {median(found):.0f} ms, worst {found[-1]:.0f} ms of {len(found)}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
