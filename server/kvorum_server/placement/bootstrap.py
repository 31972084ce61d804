"""Creates and validates the bootstrap record, and derives settings and configurations from it.

The first node in ``initial_cluster`` creates the record after all initial nodes have connected and
reported an empty data directory. Each node stores the record before doing anything else and never
replaces it.

The record lists the name and identity of each initial member. The peers of a node that has lost its
disk therefore reject its new identity, so that the node cannot vote as the old member.
"""

import dataclasses
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any

from kvorum_proto.agreement import VOTERS_MAX, default_replicas, write_quorum_problem
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL, ZONES_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerHello
from kvorum_server.cluster_limits import CLUSTER_SETTINGS, limits_of, with_raised
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import UINT32_MAX, Config
from kvorum_server.placement.ring import RingNode, place
from kvorum_server.placement.zones import catalog_size, spread_order
from kvorum_server.types import CATALOG_GROUP, Configuration, GroupId, NodeId

CATALOG_VOTERS_MAX = 5
"""The usual limit on the catalog's voters. ``catalog_voters`` returns a higher one if the
partitions have seven replicas.
"""
SEVEN_VOTERS_LEVEL = 6
"""The catalog of a stored bootstrap record with a lower level started with at most five voters."""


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
    level: int = FEATURE_LEVEL,
) -> Bootstrap:
    """Return the bootstrap record of a new cluster. `members` is an ordered tuple of (name,
    address).

    `zones` and `weights` default to no zone and 1. `users` come from a backup, if any. `settings`
    provides the limits that all replicas share, and `level` is the initial feature level. Raise
    ConfigError for fewer nodes than `replicas`, or an invalid write quorum or number of partitions.
    """
    if partitions > UINT32_MAX:
        raise ConfigError(f"partitions is {partitions}; it must be at most {UINT32_MAX}")
    if replicas > len(members):
        raise ConfigError(
            f"replicas is {replicas}, but initial_cluster names {len(members)} nodes; "
            f"name more nodes or set --replicas {len(members)}"
        )
    problem = write_quorum_problem(write_quorum, replicas=replicas, protocol=protocol)
    if problem:
        raise ConfigError(problem)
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
        settings=limits_of(settings),
        write_quorum=write_quorum,
        level=level,
    )


def initial_replicas(config: Config, nodes: int) -> int:
    """Return the replicas per partition of a new cluster with `nodes` nodes."""
    if config.replicas:
        return min(config.replicas, nodes)
    return default_replicas(nodes=nodes, partitions=config.partitions)


def catalog_voters(replicas: int) -> int:
    """Return the catalog's maximum number of voters. With that number, the catalog tolerates at
    least as many failures as a partition with `replicas`.
    """
    return VOTERS_MAX if replicas >= VOTERS_MAX else CATALOG_VOTERS_MAX


def common_level(hellos: Iterable[PeerHello]) -> int:
    """Return the highest feature level that all initial nodes support and allow.

    >>> common_level([PeerHello(supported_level=10), PeerHello(supported_level=9)])
    9
    >>> common_level([PeerHello(supported_level=10, initial_level=2)])
    9
    """
    allowed = min(
        min(hello.supported_level, hello.initial_level or hello.supported_level) for hello in hellos
    )
    return max(OLDEST_LEVEL, allowed)


def with_cluster_settings(config: Config, bootstrap: Bootstrap) -> Config:
    """Return `config` with the ``CLUSTER_SETTINGS`` of `bootstrap`, using the default for any that
    the record lacks. Replicas with different values would diverge.

    >>> configured = Config(session_window=7, tick_ms=10)
    >>> effective = with_cluster_settings(configured, Bootstrap(settings={"session_window": 64}))
    >>> effective.session_window, effective.tick_ms
    (64, 10)
    """
    defaults = {option.name: option.default for option in dataclasses.fields(Config)}
    settings: dict[str, Any] = {
        name: bootstrap.settings.get(name, defaults[name]) for name in CLUSTER_SETTINGS
    }
    # The reply that opens a client session carries this value in a 32-bit field. With a larger
    # value, no session could be opened.
    settings["session_window"] = min(settings["session_window"], UINT32_MAX)
    return dataclasses.replace(config, **settings)


def ignored_settings(
    config: Config, bootstrap: Bootstrap, raised: Mapping[str, int] = MappingProxyType({})
) -> list[str]:
    """Return a warning for each cluster limit that this node sets differently, or that is reduced
    to the option's maximum. `raised` has the limits that were raised after the bootstrap.
    """
    kept = with_raised(with_cluster_settings(config, bootstrap), raised)
    defaults = Config()
    changed = [
        f"this cluster was created with a {name} of {bootstrap.settings[name]}, which is above "
        f"the maximum; using {getattr(kept, name)}"
        for name in CLUSTER_SETTINGS
        if bootstrap.settings.get(name, 0) > getattr(kept, name)
    ]
    # Do not warn about an option that has its default, because most nodes leave these unset.
    return changed + [
        f"{name} is {getattr(config, name)}, but this cluster uses {getattr(kept, name)}; "
        "only 'kvorum cluster limits' can raise it"
        for name in CLUSTER_SETTINGS
        if getattr(config, name) not in (getattr(kept, name), getattr(defaults, name))
    ]


def bootstrap_error(bootstrap: Bootstrap, protocols: Collection[str]) -> str | None:
    """Return why a peer's `bootstrap` is invalid, or None.

    >>> bootstrap_error(Bootstrap(partitions=1, replicas=2), ["raft"])
    'it has an invalid combination of 0 nodes, 2 replicas and 1 partitions'
    """
    identities = {member.identity for member in bootstrap.members}
    if len(identities) != len(bootstrap.members):
        return "two of its nodes have the same identity"
    if not 1 <= bootstrap.replicas <= len(identities) or bootstrap.partitions < 1:
        return (
            f"it has an invalid combination of {len(identities)} nodes, {bootstrap.replicas} "
            f"replicas and {bootstrap.partitions} partitions"
        )
    if bootstrap.protocol not in protocols:
        return f"its consensus protocol is {bootstrap.protocol!r}, which is not supported"
    return write_quorum_problem(
        bootstrap.write_quorum, replicas=bootstrap.replicas, protocol=bootstrap.protocol
    )


def choices_of(bootstrap: Bootstrap) -> dict[str, str]:
    return {"consensus": bootstrap.protocol, "write_quorum": str(bootstrap.write_quorum)}


def configured_choices(config: Config, *, is_bootstrapper: bool) -> dict[str, str]:
    """Return the ``consensus`` and ``write_quorum`` options that are set, as strings by name. On
    the bootstrapping node, defaults count as set; other nodes accept the cluster's value.

    >>> configured_choices(Config(write_quorum=2), is_bootstrapper=False)
    {'write_quorum': '2'}
    >>> configured_choices(Config(write_quorum=2), is_bootstrapper=True)
    {'consensus': 'raft', 'write_quorum': '2'}
    """
    if is_bootstrapper:
        return {"consensus": config.protocol, "write_quorum": str(config.write_quorum)}
    configured = {"consensus": config.consensus, "write_quorum": str(config.write_quorum or "")}
    return {option: value for option, value in configured.items() if value}


def initial_configurations(bootstrap: Bootstrap) -> dict[GroupId, Configuration]:
    """Return each group's initial configuration, which depends only on `bootstrap`.

    After a restore on one node, only that node has the partitions. Their leaders then add the other
    replicas, as after any change of the placement.
    """
    configurations = placed_configurations(bootstrap)
    if bootstrap.restored_on:
        alone = Configuration.initial((bootstrap.restored_on,), write_quorum=bootstrap.write_quorum)
        configurations |= dict.fromkeys(range(1, bootstrap.partitions + 1), alone)
    return configurations


def placed_configurations(bootstrap: Bootstrap) -> dict[GroupId, Configuration]:
    """Return the configuration that each group's initial placement requires.

    The catalog is on every node, and up to ``catalog_voters`` nodes vote. A partition is on
    ``bootstrap.replicas`` nodes, preferred leader first.

    >>> members = [InitialMember(identity=identity) for identity in (11, 22, 33)]
    >>> groups = placed_configurations(Bootstrap(members=members, partitions=1, replicas=2))
    >>> [[member.identity for member in groups[group].members] for group in (0, 1)]
    [[11, 22, 33], [11, 22]]
    """
    identities = tuple(member.identity for member in bootstrap.members)
    # The catalog always uses majorities. The configured write quorum applies only to partitions.
    is_old = bootstrap.level < SEVEN_VOTERS_LEVEL
    voters = CATALOG_VOTERS_MAX if is_old else catalog_voters(bootstrap.replicas)
    if bootstrap.level >= ZONES_LEVEL:
        zones = {member.identity: member.zone for member in bootstrap.members}
        identities = tuple(spread_order(zones))
        voters = catalog_size([zones[one] for one in identities[:voters]], bootstrap.replicas)
    catalog = Configuration.initial(identities[:voters], identities[voters:])
    if bootstrap.partitions == 1:
        only = Configuration.initial(
            identities[: bootstrap.replicas], write_quorum=bootstrap.write_quorum
        )
        return {CATALOG_GROUP: catalog, 1: only}
    # Several partitions are spread over the nodes by consistent hashing (see `ring.py`).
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
