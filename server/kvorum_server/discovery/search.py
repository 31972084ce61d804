"""How a node without a cluster finds the others through SRV records (``discovery_srv``).

The records name every node of the cluster by a target, ``n1.example.org``, whose first label is the
name of the node, and a port. A node that belongs to a cluster never asks: it knows the others.
``docs/operate/discovery.md`` tells operators how to use it.
"""

import asyncio
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import StatusRequest, StatusResponse
from kvorum_proto.net.lookup import look_up
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.config import Config, ConfigError
from kvorum_server.initial_cluster import InitialCluster, discovery_name
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.types import OperatorLog

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
RETRY_SECONDS = 1.0
ANSWER_SECONDS_MAX = 2.0


class NotYet(Exception):
    """What a node waits for, in one line."""


@dataclass(frozen=True, slots=True)
class Found:
    """Either the nodes of a new cluster, or members of one that runs."""

    initial_cluster: InitialCluster | None = None
    members: tuple[str, ...] = ()

    def describe(self) -> str:
        """The nodes, as a line of the log has them."""
        text = "" if self.initial_cluster is None else self.initial_cluster.text
        return text or ",".join(self.members)


async def find_cluster(config: Config, log: OperatorLog, dialler: NodeDialler) -> Found | None:
    """Returns once it is clear where this node belongs; None when it is told to stop before.

    Whoever is waited for may come in any order, DNS included: what is missing is told once, and
    looked for again every second, until the cluster exists: a machine that never came can be
    replaced in DNS by another one.
    """
    loop = asyncio.get_running_loop()
    searching = asyncio.ensure_future(_search(config, log, dialler))
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, searching.cancel)
    try:
        await asyncio.wait((searching,))
    finally:
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)
    return None if searching.cancelled() else searching.result()


async def _search(config: Config, log: OperatorLog, dialler: NodeDialler) -> Found:
    told = ""
    while True:
        try:
            found = await _look(config, dialler)
        except NotYet as missing:
            if str(missing) != told:
                told = str(missing)
                log.info("waiting for DNS", reason=told)
            await asyncio.sleep(RETRY_SECONDS)
        else:
            log.info("nodes found", nodes=found.describe())
            return found


async def search(config: Config, dialler: NodeDialler) -> Found | None:
    """Where this node belongs as DNS has it now; None when that is not clear."""
    try:
        return await _look(config, dialler)
    except NotYet:
        return None


async def _look(config: Config, dialler: NodeDialler) -> Found:
    addresses = await find_nodes(config.discovery_srv)
    others = [address for name, address in addresses.items() if name != config.name]
    belong = await asyncio.gather(*(belongs_to_cluster(one, dialler) for one in others))
    members = [one for one, belongs in zip(others, belong, strict=True) if belongs]
    return judge(config, addresses, members)


def judge(config: Config, addresses: Mapping[str, str], members: Sequence[str]) -> Found:
    """What follows from the records, by name, and from who belongs to a cluster. Raises NotYet.

    If some of these nodes belong to a cluster already, this node joins it through them, as with
    ``join``; it is let in when it is expected there. If none does, a new cluster begins, as with
    ``initial_cluster``, its nodes in the order of their names.

    *Half a cluster must not begin.* Records come one by one while machines start, and DNS may be
    behind. So a new cluster has exactly ``discovery_nodes`` nodes, and a node waits until the
    records name as many and it is one of them. Nodes that have seen different records refuse each
    other, as they do with different texts.

    >>> judge(Config(name="n4", discovery_srv="_kvorum._tcp.a"), {"n1": "a:1"}, ["a:1"]).members
    ('a:1',)
    """
    if members:
        return Found(members=tuple(members))
    named = f"{config.discovery_srv} names {', '.join(sorted(addresses)) or 'nobody'}"
    if len(addresses) != config.discovery_nodes:
        raise NotYet(
            f"{named}: no running cluster, and a new one begins with {config.discovery_nodes} "
            "nodes (discovery_nodes)"
        )
    if config.name not in addresses:
        raise NotYet(f"{named}, but not {config.name}")
    text = ",".join(f"{name}={address}" for name, address in sorted(addresses.items()))
    try:
        return Found(InitialCluster.parse(text))
    except ConfigError as error:
        raise NotYet(f"{named}, who cannot found a cluster: {error}") from None


async def find_nodes(text: str) -> dict[str, str]:
    """Address by name of the nodes that SRV records name. Raises NotYet.

    Asked of the system's servers, hosts stay names, which outlast the addresses behind them. What
    a given server knows other nodes may be unable to look up: then the addresses count.
    """
    service = discovery_name(text)
    answer = await look_up(service)
    if answer.trouble:
        raise NotYet(f"{text} {answer.trouble}")
    addresses: dict[str, str] = {}
    for record in answer.records:
        name = record.target.partition(".")[0]
        port = record.address.rpartition(":")[2]
        address = record.address if service.server else f"{record.target}:{port}"
        addresses[name] = min(address, addresses.get(name, address))
    return addresses


async def belongs_to_cluster(address: str, dialler: NodeDialler) -> bool:
    """Whether a node runs at an address and has a cluster."""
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
        # Only a cluster that has removed a node of this name denies it the status. The node must
        # wait to be added again instead of founding another cluster.
        return broken.status == "PERMISSION_DENIED"
    except (TimeoutError, DecodeError):
        return False
