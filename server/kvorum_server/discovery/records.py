"""What the names of a cluster mean at one moment, as records of DNS.

Below the zone that the operator has chosen, ``kvorum.internal`` by default, there are::

    nodes          A, AAAA  every healthy node
    leader         A, AAAA  the node that leads the first partition
    NAME.node      A, AAAA  one node; no record while it is not healthy
    _kvorum._tcp   SRV      every healthy node, with its port and weight

An address record has no room for a port: ``nodes`` and ``leader`` are for those who know it,
because all nodes listen on the same one. SRV names the port, and ``NAME.node`` as its target.

A node that the cluster knows by the name of a host, and not by an IP address, is left out of A and
AAAA: what that name means is said by those who answer for it. Its SRV record has that host as its
target. A node whose own name cannot stand in DNS has no name here, and no SRV record. One whose
address means nothing to others (``fe80::1%eth0``), or is none, has no records at all.

Who is healthy is not decided here: that is for who makes the :class:`View`.
"""

import ipaddress
import struct
from dataclasses import dataclass

import dns.exception
import dns.name
import dns.rdata
from dns.name import Name
from dns.rdata import Rdata
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType

TTL_SECONDS = 1
"""How long others may repeat an answer, also the answer that there is nothing."""
WEIGHT_MAX = 65_535
_HEAD = struct.Struct("!HHIH")
"""Type, class, time to live, and the length of the data."""


@dataclass(frozen=True, slots=True)
class KnownNode:
    """A member of the cluster: where it listens, and whether clients should go there."""

    name: str
    host: str
    port: int
    weight: int = 1
    is_healthy: bool = True


@dataclass(frozen=True, slots=True)
class ZoneView:
    """What one node knows of its cluster at one moment. ``leader`` is the name of the node that
    leads the first partition, empty when that is not known here.
    """

    nodes: tuple[KnownNode, ...]
    leader: str = ""

    @property
    def knows_leader(self) -> bool:
        """Whether there is a leader that clients can go to."""
        return any(node.name == self.leader and node.is_healthy for node in self.nodes)


class Records:
    """The records of a zone while a view lasts, each as the bytes that follow its name in a
    message: they are written once and sent often.
    """

    def __init__(self, zone: Name, view: ZoneView) -> None:
        self._zone = zone
        self._by_name: dict[Name, dict[RdataType, list[bytes]]] = {zone: {}}
        self.leader = self.name("leader")
        self.targets: list[bytes] = []
        """Addresses of healthy nodes with their names: who asks for targets wants these next."""
        for name in ("nodes", "leader", "_kvorum._tcp"):
            self._add_name(self.name(name))
        self._server = zone
        """What the zone says that its first server is."""
        for node in view.nodes:
            self._add_node(node, leads=node.name == view.leader)
        timers = f"1 60 60 60 {TTL_SECONDS}"
        soa = self._add(zone, RdataType.SOA, f"{self._server} hostmaster.{zone} {timers}")
        self.authority = [to_bytes(zone) + soa]
        """Goes with the answer that there is nothing, and says how long that may be repeated."""

    def name(self, text: str) -> Name:
        """A name below the zone. Raises DNSException when there can be no such name."""
        return dns.name.from_text(text, self._zone)

    def exists(self, name: Name) -> bool:
        """Whether there is such a name, or one below it."""
        return name in self._by_name

    def find(self, name: Name, kind: RdataType) -> list[bytes]:
        """The records of a name, in the order of the members."""
        return self._by_name.get(name, {}).get(kind, [])

    def _add_node(self, node: KnownNode, *, leads: bool) -> None:
        own = self._name_of(node)
        if own is not None:
            self._add_name(own)
        if not node.is_healthy:
            return
        target = own
        try:
            address = ipaddress.ip_address(node.host)
        except ValueError:
            target = _host_name(node.host)
            if target is None:
                return
        else:
            if isinstance(address, ipaddress.IPv6Address) and address.scope_id:
                return
            kind = RdataType.A if address.version == 4 else RdataType.AAAA
            self._add(self.name("nodes"), kind, str(address))
            if leads:
                self._add(self.leader, kind, str(address))
            if own is not None:
                self.targets.append(to_bytes(own) + self._add(own, kind, str(address)))
        if own is not None and target is not None:
            weight = min(node.weight, WEIGHT_MAX)
            self._add(self.name("_kvorum._tcp"), RdataType.SRV, f"0 {weight} {node.port} {target}")
            self._add(self._zone, RdataType.NS, str(target))
            self._server = target if self._server == self._zone else self._server

    def _name_of(self, node: KnownNode) -> Name | None:
        """The name of a node in DNS, if it can have one."""
        try:
            return self.name(f"{node.name}.node")
        except dns.exception.DNSException:
            return None

    def _add(self, name: Name, kind: RdataType, text: str) -> bytes:
        """One more record of a name; its bytes."""
        record = encode_record(kind, text)
        present = self._by_name[name].setdefault(kind, [])
        if record not in present:
            present.append(record)
        return record

    def _add_name(self, name: Name) -> None:
        """With a name, all names between it and the zone exist."""
        while name not in self._by_name:
            self._by_name[name] = {}
            name = name.parent()


def _host_name(text: str) -> Name | None:
    """A host as DNS writes it; None when no host can be called so, as with an empty label."""
    try:
        return dns.name.from_text(text)
    except dns.exception.DNSException:
        return None


def encode_record(kind: RdataType, text: str) -> bytes:
    """What follows the name of a record whose data is ``text`` in a zone file."""
    data = to_bytes(dns.rdata.from_text(RdataClass.IN, kind, text))
    return _HEAD.pack(kind, RdataClass.IN, TTL_SECONDS, len(data)) + data


def to_bytes(part: Name | Rdata) -> bytes:
    """A part of a message as it travels, without compression."""
    data = part.to_wire()
    assert data is not None, "nobody has given a file to write to"
    return data
