"""The chaos network: generated commands, the link model, and their effect on real packets."""

import random
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.chaos.faults import DegradedLinks, Kill, Partition, Shape, cuts_of, network_faults_of
from tests.chaos.network import (
    NAMESPACES,
    Network,
    environment,
    is_abandoned,
    launcher,
    network,
    sweep,
)
from tests.chaos.permission import need_namespaces
from tests.chaos.quality import QUEUE_SECONDS_MAX, Line, Quality
from tests.chaos.slow_path import direction_of
from tests.chaos.topology import (
    NAME_PREFIX,
    NetworkFaults,
    Topology,
    all_directions,
    between,
    both_directions,
)

HOSTS = ("n1", "n2", "n3")
NODES = ["n1", "n2", "n3", "n4", "n5"]
CLIENTS = ["c1", "c2"]

ECHO = """
import socket, sys
with socket.create_server((sys.argv[1], 7400)) as server:
    print("ready", flush=True)
    while True:
        server.accept()[0].close()
"""
DIAL = """
import socket, sys, time
began = time.monotonic()
socket.create_connection((sys.argv[1], 7400), timeout=0.4).close()
print(time.monotonic() - began)
"""


# --- Plans ---


def test_network_changes_emit_only_the_differing_rules() -> None:
    topology = Topology(4711, HOSTS)
    cut = NetworkFaults(cuts=between(["n1"], ["n2", "n3"]))
    fewer_faults = NetworkFaults(
        cuts=between(["n1"], ["n2"]), bad={("n2", "n3"): Quality(delay_ms=5)}
    )
    first, second, third = (topology.address(host) for host in HOSTS)
    assert topology.changes(cut, fewer_faults) == [
        f"rule del pref 10 from {first} to {third} blackhole",
        f"rule add pref 20 from {second} to {third} iif to-n2 lookup 100",
    ]
    assert topology.changes(fewer_faults, fewer_faults) == []


def test_runs_of_different_processes_share_no_name_and_no_address() -> None:
    runs = [Topology(run, HOSTS) for run in (4711, 4712)]
    for property_of in (lambda t: set(t.namespaces()), lambda t: set(map(t.address, HOSTS))):
        one, other = map(property_of, runs)
        assert not one & other


@pytest.mark.parametrize("choice", range(8))
def test_each_partition_shape_cuts_the_expected_directions(choice: int) -> None:
    def cuts(shape: Shape) -> frozenset[tuple[str, str]]:
        return cuts_of(shape, "n2", NODES, CLIENTS, choice)

    others = [node for node in NODES if node != "n2"]
    assert cuts(Shape.ISOLATED) == both_directions(["n2"], others)
    assert cuts(Shape.NO_INBOUND) | cuts(Shape.NO_OUTBOUND) == cuts(Shape.ISOLATED)
    assert not cuts(Shape.NO_INBOUND) & cuts(Shape.NO_OUTBOUND)
    assert cuts(Shape.CLIENTS) == both_directions(["n2"], CLIENTS)
    ((source, target),) = cuts(Shape.ONE_WAY)
    assert source == "n2"
    assert target in others
    bridge = cuts(Shape.BRIDGE)
    assert len(bridge) == 2 * 2 * 2, "two nodes on each side are separated from the other two"
    assert all("n2" not in direction for direction in bridge)
    small = {node for node in NODES if ("n2", node) not in cuts(Shape.MINORITY)}
    assert len(small) == 2, "the victim and one other"


def test_degraded_links_include_clients_only_for_a_single_target() -> None:
    quality = Quality(delay_ms=5)
    one = network_faults_of(DegradedLinks(quality), ["n1"], NODES, CLIENTS, 0)
    assert set(one.bad) == both_directions(["n1"], {*NODES, *CLIENTS} - {"n1"})
    assert set(
        network_faults_of(DegradedLinks(quality), NODES, NODES, CLIENTS, 0).bad
    ) == all_directions(NODES)
    assert network_faults_of(Kill(), ["n1"], NODES, CLIENTS, 0) == NetworkFaults()
    both = one | network_faults_of(Partition(Shape.CLIENTS), ["n1"], NODES, CLIENTS, 0)
    assert both.cuts
    assert both.bad == one.bad


def test_link_drops_and_duplicates_at_the_configured_rates() -> None:
    line = Line(Quality(loss=0.25, duplicates=0.1), random.Random(3))
    copies = [len(line.arrivals(100, 0.0)) for _ in range(4000)]
    assert 0.22 < copies.count(0) / 4000 < 0.28
    assert 0.05 < copies.count(2) / 4000 < 0.1


def test_jitter_is_bounded_and_reorders_packets() -> None:
    line = Line(Quality(delay_ms=10, jitter_ms=5), random.Random(3))
    arrivals = [arrival for number in range(500) for arrival in line.arrivals(100, number / 1e4)]
    delays = [arrival - number / 1e4 for number, arrival in enumerate(arrivals)]
    assert 0.005 <= min(delays) < 0.006
    assert 0.014 < max(delays) <= 0.015
    assert arrivals != sorted(arrivals)


def test_rate_limited_link_paces_packets_and_drops_overflow() -> None:
    line = Line(Quality(kilobits_per_second=80), random.Random(3))
    arrivals = [line.arrivals(1000, 0.0) for _ in range(20)]
    assert [round(arrival, 3) for arrival, *_ in arrivals[:3]] == [0.1, 0.2, 0.3]
    kept = [arrival for packet in arrivals for arrival in packet]
    assert max(kept) <= QUEUE_SECONDS_MAX + 0.2
    assert arrivals[-1] == []


def test_slow_path_parses_ipv4_addresses() -> None:
    packet = bytearray(40)
    packet[12:20] = bytes([10, 64, 0, 1, 10, 64, 0, 2])
    assert direction_of(bytes(packet)) == "10.64.0.1 10.64.0.2"


def test_only_names_of_exited_runs_count_as_abandoned() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    alive = is_abandoned(f"{NAME_PREFIX}-{ended.pid}-n1")
    ended.wait()
    assert not alive
    assert is_abandoned(f"{NAME_PREFIX}-{ended.pid}-n1")
    assert is_abandoned(f"{NAME_PREFIX}-{ended.pid}")
    assert not is_abandoned(f"other-{ended.pid}-n1")


# --- Packets ---


@pytest.fixture
def hosts() -> Iterator[Network]:
    """Yield a network of three hosts that accept connections."""
    need_namespaces()
    with network(HOSTS, seed=5) as created:
        servers = [_python(created, host, ECHO, created.topology.address(host)) for host in HOSTS]
        try:
            for server in servers:
                assert server.stdout is not None
                assert server.stdout.readline() == "ready\n"
            yield created
        finally:
            for server in servers:
                server.kill()
                server.communicate()


def _python(net: Network, host: str, program: str, argument: str) -> subprocess.Popen[str]:
    command = [*launcher(net.topology.namespace(host)), sys.executable, "-c", program, argument]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdout=pipe, stderr=subprocess.DEVNULL, text=True)


def reach(net: Network, source: str, target: str) -> float | None:
    """Return the seconds that a new connection takes, or None if it fails."""
    found = _python(net, source, DIAL, net.topology.address(target)).communicate()[0]
    return float(found) if found else None


def test_cuts_and_delays_affect_packets_until_removed(hosts: Network) -> None:
    assert reach(hosts, "n1", "n2") is not None
    hosts.set(NetworkFaults(cuts=between(["n1"], ["n2"])))
    assert reach(hosts, "n1", "n2") is None
    assert reach(hosts, "n2", "n1") is None, "a handshake needs both directions"
    assert reach(hosts, "n1", "n3") is not None
    delayed = Quality(delay_ms=50)
    hosts.set(NetworkFaults(bad=dict.fromkeys(both_directions(["n1"], ["n2"]), delayed)))
    seconds = reach(hosts, "n1", "n2")
    assert seconds is not None
    assert seconds >= 0.1, "the delay applies in both directions"
    quick = reach(hosts, "n1", "n3")
    assert quick is not None
    assert quick < seconds
    hosts.set(NetworkFaults(bad={("n2", "n1"): Quality(loss=1.0)}))
    assert reach(hosts, "n1", "n2") is None
    hosts.set(NetworkFaults())
    assert reach(hosts, "n1", "n2") is not None


def test_concurrent_sweeps_remove_the_namespaces_of_a_killed_run() -> None:
    need_namespaces()
    program = (
        "from tests.chaos.network import network\n"
        "with network(('n1', 'n2')) as made:\n"
        "    print(made.topology.prefix, flush=True)\n"
        "    input()\n"
    )
    command = [sys.executable, "-c", program]
    run = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment()
    )
    assert run.stdout is not None
    prefix = run.stdout.readline().strip()
    namespaces = [path.name for path in NAMESPACES.iterdir() if path.name.startswith(prefix)]
    assert len(namespaces) == 3
    run.kill()
    run.communicate()
    with ThreadPoolExecutor() as pool:
        for result in [pool.submit(sweep) for _ in range(3)]:
            result.result()
    assert not [path for path in NAMESPACES.iterdir() if path.name.startswith(prefix)]
