"""The DNS records for one view of the cluster.

The configured zone, ``kvorum.internal`` by default, contains::

    nodes             A, AAAA  every healthy node
    leader            A, AAAA  the leader of the first partition
    NAME.node         A, AAAA  one node; no record while it is unhealthy
    _kvorum._tcp      SRV      every healthy node, with its port and weight

Address records have no port, so ``nodes`` and ``leader`` are useful only if all nodes listen on the
same known port. SRV records contain the port and have ``NAME.node`` as their target.

A node that is registered under a host name instead of an IP address has no A or AAAA records, and
its SRV record has that host name as its target. A node whose name is not a valid DNS label has no
name in the zone and no SRV record. A node with a link-local (``fe80::1%eth0``) or invalid address
has no records.

``members.py`` decides which nodes are healthy.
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
"""How long resolvers may cache a response, including a negative one."""
WEIGHT_MAX = 65_535
_HEAD = struct.Struct("!HHIH")
"""The fields that follow the name in a record: type, class, TTL and data length."""


@dataclass(frozen=True, slots=True)
class KnownNode:
    """A cluster member's address, and whether clients should use it."""

    name: str
    host: str
    port: int
    weight: int = 1
    """The weight of the node's SRV record."""
    is_healthy: bool = True


@dataclass(frozen=True, slots=True)
class ZoneView:
    """The cluster members, their health and the leader, from which DNS records are built.

    ``leader`` is the name of the node that leads the first partition, or empty if it is unknown.
    """

    nodes: tuple[KnownNode, ...]
    leader: str = ""

    @property
    def knows_leader(self) -> bool:
        return any(node.name == self.leader and node.is_healthy for node in self.nodes)


class Records:
    def __init__(self, zone: Name, view: ZoneView) -> None:
        self._zone = zone
        # Records are sent often, so they are stored in DNS wire format, without the name field.
        self._by_name: dict[Name, dict[RdataType, list[bytes]]] = {zone: {}}
        self.leader = self.name("leader")
        self.targets: list[bytes] = []
        """The A and AAAA records of the healthy nodes, with their names, for the additional section
        of SRV and NS responses.
        """
        for name in ("nodes", "leader", "_kvorum._tcp"):
            self._add_name(self.name(name))
        self._server = zone
        """The primary name server in the SOA record."""
        for node in view.nodes:
            self._add_node(node, leads=node.name == view.leader)
        timers = f"1 60 60 60 {TTL_SECONDS}"  # serial, refresh, retry, expire, negative TTL
        soa = self._add(zone, RdataType.SOA, f"{self._server} hostmaster.{zone} {timers}")
        self.authority = [to_bytes(zone) + soa]
        """The SOA record for negative responses, which sets their cache time."""

    def name(self, text: str) -> Name:
        """Return the full name for `text`, which is relative to the zone, or raise DNSException."""
        return dns.name.from_text(text, self._zone)

    def exists(self, name: Name) -> bool:
        """Return whether the zone contains `name` or a subdomain of it."""
        return name in self._by_name

    def find(self, name: Name, kind: RdataType) -> list[bytes]:
        """Return the encoded records of `name` and `kind`, in the order of the member list."""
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
        except ValueError:  # the host is a name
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
            if self._server == self._zone:  # the first healthy node becomes the primary
                self._server = target

    def _name_of(self, node: KnownNode) -> Name | None:
        try:
            return self.name(f"{node.name}.node")
        except dns.exception.DNSException:
            return None

    def _add(self, name: Name, kind: RdataType, text: str) -> bytes:
        """Add a record whose data is `text`, in zone file syntax, and return it encoded."""
        record = encode_record(kind, text)
        present = self._by_name[name].setdefault(kind, [])
        if record not in present:
            present.append(record)
        return record

    def _add_name(self, name: Name) -> None:
        while name not in self._by_name:
            self._by_name[name] = {}
            name = name.parent()


def _host_name(text: str) -> Name | None:
    try:
        return dns.name.from_text(text)
    except dns.exception.DNSException:
        return None


def encode_record(kind: RdataType, text: str) -> bytes:
    """Return a DNS record of type `kind` in wire format, without the leading domain name. `text` is
    the record's data in zone file syntax.
    """
    data = to_bytes(dns.rdata.from_text(RdataClass.IN, kind, text))
    return _HEAD.pack(kind, RdataClass.IN, TTL_SECONDS, len(data)) + data


def to_bytes(part: Name | Rdata) -> bytes:
    """Return the uncompressed wire format of a name or record data."""
    data = part.to_wire()
    assert data is not None, "to_wire returns bytes unless it is given a file"
    return data
