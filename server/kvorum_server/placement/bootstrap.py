"""The bootstrap record of a cluster: made once, kept for ever by every initial node.

The first-named node of ``initial_cluster`` waits until every initial node has said hello and
reported itself fresh, then makes it; each fresh node persists it before it does anything else and
never replaces it. A machine that lost its disk comes back fresh, under a new identity, meets peers
that have a bootstrap record, and is refused: it cannot vote as its old self.
"""

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any

from kvorum_proto.agreement import flaw_in_write_quorum
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerHello
from kvorum_server.config import UINT32_MAX, Config, ConfigError
from kvorum_server.placement.ring import RingNode, place
from kvorum_server.types import CATALOG_GROUP, Configuration, GroupId, NodeId

CATALOG_VOTERS_MAX = 5

CLUSTER_SETTINGS = (
    "lease_keys_max",
    "leases_max",
    "range_keys_max",
    "request_id_retention_ms",
    "request_ids_bytes_max",
    "scan_page_bytes_max",
    "scan_page_keys_max",
    "session_bytes_max",
    "session_idle_ms",
    "session_window",
    "sessions_max",
    "transaction_ms_max",
    "transaction_outcome_retention_ms",
    "transactions_max",
)
"""Options that the state machine obeys when it applies an entry."""


def make_bootstrap(
    *,
    cluster_id: bytes,
    members: tuple[tuple[str, str], ...],
    identities: Mapping[str, NodeId],
    partitions: int,
    replicas: int,
    protocol: str,
    initial_cluster_hash: bytes,
    settings: Config,
    zones: Mapping[str, str] = MappingProxyType({}),
    weights: Mapping[str, int] = MappingProxyType({}),
    write_quorum: int = 0,
    users: BackupUsers | None = None,
    level: int = 0,
) -> Bootstrap:
    """The bootstrap record of a cluster of ``members``, (name, address) in their order. Nodes have
    no zone and a weight of 1 unless ``zones`` and ``weights`` name them. ``users`` are those of a
    backup that the cluster is made from. ``level`` is the feature level that it starts at.

    It also fixes how the cluster agrees (protocol, write quorum), and the options that change what
    applying an entry does (``CLUSTER_SETTINGS``).

    Raises ConfigError when there are fewer nodes than replicas of a partition, or when the write
    quorum or the number of partitions cannot be.
    """
    if partitions > UINT32_MAX:
        raise ConfigError(f"partitions is {partitions}; no cluster can have so many, choose fewer")
    if replicas > len(members):
        raise ConfigError(
            f"replicas is {replicas}, but initial_cluster names {len(members)} nodes; "
            f"name more nodes or set --replicas {len(members)}"
        )
    flaw = flaw_in_write_quorum(write_quorum, replicas=replicas, protocol=protocol)
    if flaw:
        raise ConfigError(flaw)
    return Bootstrap(
        cluster_id=cluster_id,
        members=[
            InitialMember(
                identity=identities[name],
                name=name,
                address=address,
                zone=zones.get(name, ""),
                weight=weights.get(name, 1),
            )
            for name, address in members
        ],
        partitions=partitions,
        replicas=replicas,
        users=users,
        protocol=protocol,
        initial_cluster_hash=initial_cluster_hash,
        settings={name: getattr(settings, name) for name in CLUSTER_SETTINGS},
        write_quorum=write_quorum,
        level=level,
    )


def common_level(hellos: Iterable[PeerHello]) -> int:
    """Return the highest feature level that all initial nodes support and allow.

    >>> common_level([PeerHello(supported_level=5), PeerHello(supported_level=4)])
    4
    >>> common_level([PeerHello(supported_level=5), PeerHello(supported_level=5, initial_level=2)])
    2
    """
    return min(
        min(hello.supported_level, hello.initial_level or hello.supported_level) for hello in hellos
    )


def with_cluster_settings(config: Config, bootstrap: Bootstrap) -> Config:
    """The options of a node, with those that must be equal everywhere as its cluster has them.

    Replicas that apply the same entry under different limits would end in different states, so what
    the founding node had is part of the bootstrap record and wins over what a node is told later. A
    setting that the bootstrap record does not name has its default. A ``session_window`` that no
    client can be told is the largest that one can: no session was ever opened under it.

    >>> told = Config(session_window=7, tick_ms=10)
    >>> effective = with_cluster_settings(told, Bootstrap(settings={"session_window": 64}))
    >>> effective.session_window, effective.tick_ms
    (64, 10)
    """
    defaults = {option.name: option.default for option in dataclasses.fields(Config)}
    settings: dict[str, Any] = {
        name: bootstrap.settings.get(name, defaults[name]) for name in CLUSTER_SETTINGS
    }
    settings["session_window"] = min(settings["session_window"], UINT32_MAX)
    return dataclasses.replace(config, **settings)


def ignored_settings(config: Config, bootstrap: Bootstrap) -> list[str]:
    """A line for each option that a node was given and its cluster has otherwise, for its life,
    and for each of the cluster's own that cannot be obeyed.

    A default counts as not given: most nodes are told nothing of these options.

    >>> ignored_settings(Config(leases_max=9), Bootstrap(settings={"leases_max": 2}))
    ['leases_max is 9, but this cluster was founded with 2 and keeps it for its life']
    """
    kept = with_cluster_settings(config, bootstrap)
    defaults = Config()
    changed = [
        f"this cluster was founded with a {name} of {bootstrap.settings[name]}, "
        f"{getattr(kept, name)} is used: no larger one works"
        for name in CLUSTER_SETTINGS
        if bootstrap.settings.get(name, 0) > getattr(kept, name)
    ]
    return changed + [
        f"{name} is {getattr(config, name)}, but this cluster was founded with "
        f"{getattr(kept, name)} and keeps it for its life"
        for name in CLUSTER_SETTINGS
        if getattr(config, name) not in (getattr(kept, name), getattr(defaults, name))
    ]


def flaw_in(bootstrap: Bootstrap, protocols: Collection[str]) -> str:
    """Why a bootstrap record cannot be the birth of a cluster; empty when it can. For records
    that others have made.

    >>> flaw_in(Bootstrap(partitions=1, replicas=2), ["raft"])
    'it names 0 nodes for 2 replicas of 1 partitions'
    """
    identities = {member.identity for member in bootstrap.members}
    if len(identities) != len(bootstrap.members):
        return "two of its nodes have the same identity"
    if not 1 <= bootstrap.replicas <= len(identities) or bootstrap.partitions < 1:
        return (
            f"it names {len(identities)} nodes for {bootstrap.replicas} replicas of "
            f"{bootstrap.partitions} partitions"
        )
    if bootstrap.protocol not in protocols:
        return f"its consensus protocol is {bootstrap.protocol!r}, which this program does not know"
    return flaw_in_write_quorum(
        bootstrap.write_quorum, replicas=bootstrap.replicas, protocol=bootstrap.protocol
    )


def choices_of(bootstrap: Bootstrap) -> dict[str, str]:
    """How a cluster agrees, by option, as its operator would write it."""
    return {"consensus": bootstrap.protocol, "write_quorum": str(bootstrap.write_quorum)}


def choices_told(config: Config, *, founds: bool) -> dict[str, str]:
    """What a node was told of how its cluster agrees.

    Who was told nothing takes what the cluster has. The node that ``founds`` it has nobody to ask:
    its defaults count.

    >>> choices_told(Config(write_quorum=2), founds=False)
    {'write_quorum': '2'}
    >>> choices_told(Config(write_quorum=2), founds=True)
    {'consensus': 'raft', 'write_quorum': '2'}
    """
    if founds:
        return {"consensus": config.protocol, "write_quorum": str(config.write_quorum)}
    told = {"consensus": config.consensus, "write_quorum": str(config.write_quorum or "")}
    return {option: value for option, value in told.items() if value}


def initial_configurations(bootstrap: Bootstrap) -> dict[GroupId, Configuration]:
    """The first configuration of every group.

    The catalog lives on all nodes, with at most five voters; a partition on ``replicas`` of them,
    the preferred leader first. The write quorum is for partitions: who the members are is decided
    by majorities.

    They are a function of the bootstrap record, so that all nodes create the same replicas without
    talking about it. One partition, as any small cluster has, is on the first-named nodes; several
    are spread by the ring (``ring.py``).

    >>> members = [InitialMember(identity=identity) for identity in (11, 22, 33)]
    >>> groups = initial_configurations(Bootstrap(members=members, partitions=1, replicas=2))
    >>> [[member.identity for member in groups[group].members] for group in (0, 1)]
    [[11, 22, 33], [11, 22]]
    """
    identities = tuple(member.identity for member in bootstrap.members)
    catalog = Configuration.initial(
        identities[:CATALOG_VOTERS_MAX], identities[CATALOG_VOTERS_MAX:]
    )
    if bootstrap.partitions == 1:
        only = Configuration.initial(
            identities[: bootstrap.replicas], write_quorum=bootstrap.write_quorum
        )
        return {CATALOG_GROUP: catalog, 1: only}
    nodes = [
        RingNode(member.identity, number, member.zone, member.weight or 1)
        for number, member in enumerate(bootstrap.members, 1)
    ]
    placed = place(
        {partition + 1: () for partition in range(bootstrap.partitions)},
        nodes,
        partitions=bootstrap.partitions,
        replicas=bootstrap.replicas,
    )
    return {CATALOG_GROUP: catalog} | {
        group: Configuration.initial(held, write_quorum=bootstrap.write_quorum)
        for group, held in placed.items()
    }
