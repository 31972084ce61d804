"""Simulated StatefulSet pods with stable names, changing addresses and a DNS server.

A pod is a network namespace linked to a bridge in a shared namespace, which also runs the DNS
server. A pod dies silently, because its link goes down before its processes are killed. The
*sinkhole* namespace takes over the addresses of dead pods and drops their packets; an unassigned
address would be reported as unreachable instead.

All names start with the prefix from ``topology``, so that ``network.sweep`` finds leftovers.
"""

import contextlib
import itertools
import os
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.chaos.network import NAMESPACES, batch, command, enter, launcher, remove_namespace, sweep
from tests.chaos.topology import Topology
from tests.integration.support.dns_server import DnsServer

DOMAIN = "test.svc.cluster.local"
SERVICE = f"kvorum.{DOMAIN}"
DNS_ADDRESS, MAC = "10.82.0.1", "02:00:00:00:00:01"
WITH_RESOLVER = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
"""A shell script that mounts the file ``$0`` over /etc/resolv.conf and then runs a command.

Run it under ``ip netns exec``, which hides the mount from the rest of the machine.
"""


class Pods:
    """The bridge, the pods attached to it, and the DNS server ``names``."""

    def __init__(self, directory: Path) -> None:
        self._prefix = Topology(os.getpid(), ()).prefix
        self._numbers = itertools.count(1)
        self._namespaces: dict[str, str] = {}
        """The namespace of each live pod, by pod name."""
        self.addresses: dict[str, str] = {}
        self._resolver = directory / "resolv.conf"
        self._bridge = f"{self._prefix}-bridge"
        self._sinkhole = f"{self._prefix}-sinkhole"
        self.names = DnsServer(DNS_ADDRESS, 53)

    def make(self) -> None:
        """Create the network that the pods share, and start its DNS server."""
        domains = f"search {DOMAIN} svc.cluster.local cluster.local\noptions ndots:5\n"
        self._resolver.write_text(f"nameserver {DNS_ADDRESS}\n{domains}")
        command(["ip", "netns", "add", self._bridge])
        # Without a fixed MAC address, a bridge changes it as links are added and removed.
        lines = ("link set lo up", f"link add br0 address {MAC} type bridge", "link set br0 up")
        batch([*lines, f"address add {DNS_ADDRESS}/16 dev br0"], self._bridge)
        self._attach(self._sinkhole, 0)
        batch(["link set eth0 up", "route add blackhole default"], self._sinkhole)

        def begin() -> None:
            enter(self._bridge)
            self.names.__enter__()

        thread = threading.Thread(target=begin)
        thread.start()
        thread.join()

    def _attach(self, namespace: str, number: int) -> None:
        command(["ip", "netns", "add", namespace])
        veth = f"type veth peer name eth0 netns {namespace}"
        batch([f"link add pod{number} netns {self._bridge} {veth}"])
        batch([f"link set pod{number} master br0 up"], self._bridge)
        # Announce new addresses by ARP, because peers may have cached the previous owner.
        enable_arp_notify = "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_notify"
        command([*launcher(namespace), "sh", "-c", enable_arp_notify])
        batch(["link set lo up"], namespace)

    def start(self, pod: str, address: str = "") -> None:
        """Start a pod at a new address, or at `address`, which a dead pod had."""
        number = next(self._numbers)
        namespace = f"{self._prefix}-{pod}-{number}"
        if address:
            batch([f"address del {address}/32 dev eth0"], self._sinkhole)
        address = address or f"10.82.1.{number}"
        self._attach(namespace, number)
        batch([f"address add {address}/16 dev eth0", "link set eth0 up"], namespace)
        self._namespaces[pod], self.addresses[pod] = namespace, address

    def kill(self, pod: str) -> None:
        """Remove a pod silently and drop all packets sent to its address."""
        namespace, address = self._namespaces.pop(pod), self.addresses.pop(pod)
        batch(["link set eth0 down"], namespace)
        remove_namespace(namespace)
        batch([f"address add {address}/32 dev eth0"], self._sinkhole)

    def publish(self, pod: str) -> None:
        """Publish the current address of `pod` in DNS."""
        self.names.rows[f"{pod}.{SERVICE}", "A"] = [self.addresses[pod]]

    def launcher(self, pod: str) -> tuple[str, ...]:
        """Return the prefix that runs a command in `pod`."""
        inside = launcher(self._namespaces[pod])
        return (*inside, "sh", "-c", WITH_RESOLVER, str(self._resolver))

    def remove(self) -> None:
        """Remove whatever has been created."""
        for namespace in (*self._namespaces.values(), self._sinkhole, self._bridge):
            if (NAMESPACES / namespace).exists():
                remove_namespace(namespace)


@contextlib.contextmanager
def pods(directory: Path) -> Iterator[Pods]:
    """Create a pod network for the duration of the block."""
    created = Pods(directory)
    sweep()
    with contextlib.ExitStack() as resources:
        resources.callback(created.remove)
        created.make()
        resources.push(created.names.__exit__)
        yield created
