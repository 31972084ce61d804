"""Hosts, their links, and the iproute2 commands that create them. This module does no I/O.

Each host has its own network namespace and a veth pair to the *hub*, a namespace that only
forwards. There is no default route and no path from the hub to the machine's network, so all
traffic stays within the run. The hub controls each direction between two hosts:

* a *cut* direction hits a blackhole rule, which drops packets silently;
* a *bad* direction is routed through the slow path, which delays and drops packets;
* any other direction is forwarded by the kernel.

Routing rules work on every kernel with namespaces and TUN devices. The usual tool, netem, is a
module that many cloud and container kernels lack.

All names start with a prefix that contains the run's process ID, so that a later run can
distinguish the leftovers of a dead run from the resources of a live one.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from tests.chaos.quality import Quality

NAME_PREFIX = "kvorum-chaos"
SLOW_DEVICE = "slow"
SLOW_TABLE = 100
CUT_PREFERENCE, SLOW_PREFERENCE = 10, 20
HUB_NUMBER = 254

Direction = tuple[str, str]
"""The names of a source host and a target host."""


@dataclass(frozen=True, slots=True)
class NetworkFaults:
    """All network faults that are active at one time. The default has none."""

    cuts: frozenset[Direction] = frozenset()
    bad: Mapping[Direction, Quality] = field(default_factory=dict)

    def __or__(self, other: NetworkFaults) -> NetworkFaults:
        """Combine two sets of faults. If both degrade a link, `other` takes precedence."""
        return NetworkFaults(self.cuts | other.cuts, {**self.bad, **other.bad})


@dataclass(frozen=True, slots=True)
class Topology:
    """The hosts of one run and their addresses.

    >>> topology = Topology(run=4711, hosts=("n1", "n2"))
    >>> topology.namespace("n1"), topology.address("n2")
    ('kvorum-chaos-4711-n1', '10.82.103.2')
    """

    run: int
    hosts: tuple[str, ...]

    def __post_init__(self) -> None:
        assert len(set(self.hosts)) == len(self.hosts), "host names must be unique"
        assert len(self.hosts) < HUB_NUMBER, "the subnet of a run has at most 253 hosts"

    @property
    def prefix(self) -> str:
        """The name prefix of all namespaces and mounts of this run."""
        return f"{NAME_PREFIX}-{self.run}"

    @property
    def hub(self) -> str:
        """The name of the forwarding namespace."""
        return f"{self.prefix}-hub"

    def namespace(self, host: str) -> str:
        """Return the namespace name of `host`."""
        assert host in self.hosts, f"unknown host {host}"
        return f"{self.prefix}-{host}"

    def address(self, host: str) -> str:
        """Return the address of `host` in this run's private subnet."""
        return self._number(self.hosts.index(host) + 1)

    def _number(self, last: int) -> str:
        return f"10.{64 + (self.run >> 8) % 128}.{self.run % 256}.{last}"

    def namespaces(self) -> tuple[str, ...]:
        """Return all namespaces of the run, with the hub last."""
        return (*map(self.namespace, self.hosts), self.hub)

    def veth_commands(self) -> list[str]:
        """Return ``ip`` batch lines that create the veth pairs between existing namespaces."""
        return [
            f"link add to-{host} netns {self.hub} type veth peer name eth0 "
            f"netns {self.namespace(host)}"
            for host in self.hosts
        ]

    def hub_setup(self) -> list[str]:
        """Return ``ip`` batch lines that set up the namespace that routes between the hosts."""
        hub = self._number(HUB_NUMBER)
        lines = ["link set lo up"]
        for host in self.hosts:
            lines += [
                f"address add {hub}/32 dev to-{host}",
                f"link set to-{host} up",
                f"route add {self.address(host)}/32 dev to-{host}",
            ]
        return lines

    def host_setup(self, host: str) -> list[str]:
        """Return ``ip`` batch lines that configure `host`."""
        hub, network = self._number(HUB_NUMBER), self._number(0)
        return [
            "link set lo up",
            f"address add {self.address(host)}/32 dev eth0",
            "link set eth0 up",
            f"route add {hub}/32 dev eth0",
            f"route add {network}/24 via {hub} src {self.address(host)}",
        ]

    def slow_path_setup(self) -> list[str]:
        """Return ``ip`` batch lines for a route to the process that delays and drops packets."""
        return [
            f"link set {SLOW_DEVICE} up",
            f"route add default dev {SLOW_DEVICE} table {SLOW_TABLE}",
        ]

    def changes(self, before: NetworkFaults, after: NetworkFaults) -> list[str]:
        """Return ``ip`` batch lines that replace the network faults `before` with `after`."""
        lines = []
        for action, cuts in (("del", before.cuts - after.cuts), ("add", after.cuts - before.cuts)):
            lines += [f"rule {action} {self._cut(direction)}" for direction in sorted(cuts)]
        old_bad, new_bad = set(before.bad), set(after.bad)
        for action, bad in (("del", old_bad - new_bad), ("add", new_bad - old_bad)):
            lines += [
                f"rule {action} {self._slow_path_rule(direction)}" for direction in sorted(bad)
            ]
        return lines

    def _cut(self, direction: Direction) -> str:
        source, target = map(self.address, direction)
        return f"pref {CUT_PREFERENCE} from {source} to {target} blackhole"

    def _slow_path_rule(self, direction: Direction) -> str:
        """Return a routing rule that diverts packets to the process that delays and drops them.

        `direction` is the (source host, target host) pair whose packets are diverted.
        """
        source, target = map(self.address, direction)
        # Match only packets from the host's own interface. Otherwise, packets that return from the
        # slow path would be diverted again.
        rule = f"pref {SLOW_PREFERENCE} from {source} to {target} iif to-{direction[0]}"
        return f"{rule} lookup {SLOW_TABLE}"


# --- Sets of directions ---


def between(sources: Iterable[str], others: Iterable[str]) -> frozenset[Direction]:
    """Return every direction from a host in `sources` to a host in `others`.

    >>> sorted(between(["a"], ["b", "c"]))
    [('a', 'b'), ('a', 'c')]
    """
    others = tuple(others)
    return frozenset((one, other) for one in sources for other in others if one != other)


def both_directions(sources: Iterable[str], others: Iterable[str]) -> frozenset[Direction]:
    """Return both directions between two sets of hosts."""
    sources, others = tuple(sources), tuple(others)
    return between(sources, others) | between(others, sources)


def all_directions(hosts: Iterable[str]) -> frozenset[Direction]:
    """Return every direction among `hosts`."""
    hosts = tuple(hosts)
    return between(hosts, hosts)
