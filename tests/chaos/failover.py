"""Measure the write outage after the leader is killed, stopped or partitioned.

This runs the measurement of ``bench/failover.py`` on nodes in namespaces. The three failures look
different to other processes. A killed process closes its connections, so peers notice immediately.
A stopped or partitioned process is only detected by timeouts: followers wait for the election
timeout, and the client waits for its request to time out. The partition cuts off both peers
and clients.
"""

import signal
from collections.abc import Callable
from pathlib import Path

from bench.failover import InjectedFault, Kill, measure
from bench.systems import KvorumSystem
from tests.chaos.cluster import Settings, node_names
from tests.chaos.network import Network
from tests.chaos.topology import NetworkFaults, both_directions
from tests.kit.cluster import Cluster, NodeProcess

KINDS = ("kill", "stop", "partition")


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


def failure_of(kind: str, network: Network) -> InjectedFault:
    """Return the fault for a ``--kind`` value."""
    match kind:
        case "kill":
            return Kill()
        case "stop":
            return Stop()
        case "partition":
            return CutOff(network)
    raise ValueError(f"unknown failure kind {kind!r}; use one of {', '.join(KINDS)}")


async def outages_of(
    kind: str,
    network: Network,
    settings: Settings,
    times: int,
    report_progress: Callable[[str], None],
    output_path: Path,
) -> list[float]:
    """Inject the fault `kind` into a new cluster `times` times, and return the outages in ms."""
    locations = [network.location(name) for name in node_names(settings.nodes)]
    options = ["--replicas", str(settings.nodes), *settings.agreement()]
    cluster = Cluster(output_path, settings.nodes, options=options, locations=locations)
    return await measure(KvorumSystem(cluster), times, report_progress, failure_of(kind, network))
