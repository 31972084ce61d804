"""Finds the other nodes through SRV records (``discovery_srv``) when a node has no cluster.

Each record has a port and a target such as ``n1.example.org``, whose first label is the node's
name. A node that already belongs to a cluster does not query DNS. See
``docs/operate/discovery.md``.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import StatusRequest, StatusResponse
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster, discovery_name
from kvorum_server.config.options import Config
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.types import OperatorLog

RETRY_SECONDS = 1.0
ANSWER_SECONDS_MAX = 2.0


class DiscoveryIncomplete(Exception):
    """There is no cluster to join or create yet. The one-line message states what is missing."""


@dataclass(frozen=True, slots=True)
class Found:
    """The result of DNS discovery: the initial nodes of a new cluster, or the addresses of the
    members through which to join an existing one.
    """

    initial_cluster: InitialCluster | None = None
    members: tuple[str, ...] = ()

    def describe(self) -> str:
        if self.initial_cluster is not None:
            return self.initial_cluster.text
        return ",".join(self.members)


async def find_cluster(config: Config, log: OperatorLog, dialler: NodeDialler) -> Found:
    """Wait until DNS discovery finds a cluster to join or create.

    Nodes and DNS records may appear in any order. The lookup is retried every second, and each new
    reason for waiting is logged once.
    """
    last_reason = ""
    while True:
        try:
            found = await _discover(config, dialler)
        except DiscoveryIncomplete as missing:
            if str(missing) != last_reason:
                last_reason = str(missing)
                log.info("waiting for DNS", reason=last_reason)
            await asyncio.sleep(RETRY_SECONDS)
        else:
            log.info("nodes found", nodes=found.describe())
            return found


async def search(config: Config, dialler: NodeDialler) -> Found | None:
    """Query DNS once for a cluster to join or create. Return None if neither is possible yet."""
    try:
        return await _discover(config, dialler)
    except DiscoveryIncomplete:
        return None


async def _discover(config: Config, dialler: NodeDialler) -> Found:
    addresses = await find_nodes(config.discovery_srv)
    others = [address for name, address in addresses.items() if name != config.name]
    memberships = await asyncio.gather(
        *(belongs_to_cluster(address, dialler) for address in others)
    )
    members = [address for address, is_member in zip(others, memberships, strict=True) if is_member]
    return join_or_bootstrap(config, addresses, members)


def join_or_bootstrap(
    config: Config, addresses: Mapping[str, str], members: Sequence[str]
) -> Found:
    """Choose to join through `members` if there are any, and otherwise to bootstrap.

    `addresses` has the nodes in the SRV records, by name, and `members` the addresses of those that
    belong to a cluster. A new cluster needs exactly ``config.discovery_nodes`` nodes, including
    this one; otherwise raise DiscoveryIncomplete.

    >>> config = Config(name="n4", discovery_srv="_kvorum._tcp.a")
    >>> join_or_bootstrap(config, {"n1": "a:1"}, ["a:1"]).members
    ('a:1',)
    """
    if members:
        return Found(members=tuple(members))
    names = ", ".join(sorted(addresses)) or "no nodes"
    # Records appear one by one and DNS may be stale, so a partial list must not start a cluster.
    # Nodes that have seen different records reject each other.
    if len(addresses) != config.discovery_nodes:
        raise DiscoveryIncomplete(
            "DNS discovery found the wrong number of nodes: the SRV lookup of "
            f"{config.discovery_srv} returned {names}; none of them belongs to a running cluster, "
            f"and a new cluster needs exactly {config.discovery_nodes} nodes (discovery_nodes); "
            "wait for any missing SRV records to appear, or correct the records or that option"
        )
    if config.name not in addresses:
        raise DiscoveryIncomplete(
            f"DNS discovery did not find this node: the SRV lookup of {config.discovery_srv} "
            f"returned {names}, but not {config.name}; add an SRV record for this node"
        )
    text = ",".join(f"{name}={address}" for name, address in sorted(addresses.items()))
    try:
        return Found(InitialCluster.parse(text))
    except ConfigError as error:
        raise DiscoveryIncomplete(
            f"DNS discovery failed: the SRV lookup of {config.discovery_srv} returned {names}, "
            f"which cannot form a cluster: {error}; correct the SRV records"
        ) from None


async def find_nodes(text: str) -> dict[str, str]:
    """Look up the DNS SRV name `text`, and return a map from node name to ``host:port``. Raise
    DiscoveryIncomplete if the lookup fails.

    Each host is an IP address if `text` specifies a DNS server, and a host name otherwise.
    """
    service = discovery_name(text)
    from kvorum_proto.net.lookup import look_up  # dnspython is slow to import

    answer = await look_up(service)
    if answer.error_text:
        raise DiscoveryIncomplete(f"{text} {answer.error_text}")
    addresses: dict[str, str] = {}
    for record in answer.records:
        name = record.target.partition(".")[0]
        port = record.address.rpartition(":")[2]
        # Prefer the host name, which stays valid if the node's IP address changes. But if a
        # specific DNS server was queried, other nodes may be unable to resolve that name.
        address = record.address if service.server else f"{record.target}:{port}"
        # If a node has several records, all nodes must choose the same one.
        addresses[name] = min(address, addresses.get(name, address))
    return addresses


async def belongs_to_cluster(address: str, dialler: NodeDialler) -> bool:
    try:
        async with asyncio.timeout(ANSWER_SECONDS_MAX):
            stream = await dialler.open(address, "Cluster/Status")
            try:
                await stream.write(StatusRequest().SerializeToString())
                answer = await stream.read()
            finally:
                await stream.close()
        return bool(StatusResponse.FromString(answer or b"").cluster_id)
    except StreamBroken as broken:
        # The status is denied to a node's certificate only if the cluster has removed a node of
        # that name. This node must then wait to be added again instead of bootstrapping another
        # cluster.
        return broken.status == "PERMISSION_DENIED"
    except TimeoutError, DecodeError:
        return False
