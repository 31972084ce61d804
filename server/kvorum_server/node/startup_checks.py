"""Checks a node's options against its data directory at startup.

If the directory has no cluster yet, the options must name either the nodes of a new cluster or
members of a running one. After that, the bootstrap record in the directory is authoritative.
Options may repeat it or be omitted, but must not contradict it: a different protocol, node list or
name suggests that the operator has the wrong cluster in mind. A different address is allowed and
means that the node has moved.

Every failure is a one-line ConfigError with a remedy. Checks that need another node are in
``peers/handshake.py``.
"""

from collections.abc import Mapping

from kvorum_proto.agreement import write_quorum_problem
from kvorum_proto.net.endpoints import is_literal, is_wildcard
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.auth.accounts import check_name
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster, split_address
from kvorum_server.config.options import Config
from kvorum_server.placement.bootstrap import choices_of, configured_choices, initial_replicas
from kvorum_server.state_machine import CatalogRejection


def check_first_start(config: Config, initial_cluster: InitialCluster | None) -> None:
    """Raise ConfigError unless the options are valid for an initial node of a new cluster."""
    if initial_cluster is None:
        raise ConfigError(
            f"{config.data} has no data, and initial_cluster is missing; if the data was lost, run "
            f"`kvorum member replace {config.name}` or restore a backup; to create a cluster, list "
            f"its nodes (--initial-cluster {config.name}={config.listen}); to join one, use --join"
        )
    if config.name not in initial_cluster.addresses:
        raise ConfigError(
            f"--name {config.name!r} is not listed in --initial-cluster; use a listed name"
        )
    replicas = initial_replicas(config, len(initial_cluster.members))
    problem = write_quorum_problem(config.write_quorum, replicas=replicas, protocol=config.protocol)
    if problem:
        raise ConfigError(problem)
    if config.initial_admin:
        _check_initial_admin(config)


def _check_initial_admin(config: Config) -> None:
    if config.accepts_plaintext:
        raise ConfigError(
            "initial_admin enables auth, which requires TLS; set tls_certificate, tls_key and "
            "tls_ca, without tls_plain"
        )
    try:
        check_name("user", config.initial_admin)
    except CatalogRejection as rejection:
        raise ConfigError(f"initial_admin: {rejection}") from None


def check_restart(
    config: Config, initial_cluster: InitialCluster | None, bootstrap: Bootstrap, own_name: str
) -> None:
    """Raise ConfigError if the options contradict the cluster in the data directory.

    `own_name` is the node's name in that cluster, or empty if it is unknown.
    """
    names = {member.name for member in bootstrap.members}
    differs = initial_cluster is not None and names != set(initial_cluster.addresses)
    # After a restore, the option may still list the initial nodes of the previous cluster.
    if differs and not bootstrap.recovered_from:
        known = ",".join(f"{member.name}={member.address}" for member in bootstrap.members)
        raise ConfigError(
            f"initial_cluster disagrees with the data in {config.data}: that cluster was created "
            f"with {known}; list these nodes at their current addresses, or choose "
            "another --data directory"
        )
    kept = choices_of(bootstrap)
    for option, configured in configured_choices(config, is_bootstrapper=False).items():
        if configured != kept[option]:
            raise ConfigError(
                f"{option} is {configured}, but the cluster stored in {config.data} was created "
                f"with {kept[option]}, which cannot be changed; omit the option, or choose another "
                "--data directory"
            )
    if own_name not in ("", config.name):
        raise ConfigError(
            f"this node's --name is {config.name!r}, but {config.data} is the data directory of "
            f"{own_name!r}; correct --name, or choose another --data directory"
        )


def moved_members(
    initial_cluster: InitialCluster | None, bootstrap: Bootstrap | None
) -> Mapping[str, str]:
    if initial_cluster is None or bootstrap is None:
        return {}
    initial_addresses = {member.name: member.address for member in bootstrap.members}
    return {
        name: address
        for name, address in initial_cluster.members
        if initial_addresses.get(name, address) != address
    }


def address_of_member(config: Config, moved: Mapping[str, str], known: str) -> str:
    """Return the address at which other nodes should reach this node.

    `known` is the address that the cluster has stored for this node. `moved` maps node names to
    their changed addresses in ``--initial-cluster``.

    >>> here = Config(listen="10.0.0.1:7500")
    >>> address_of_member(here, {}, "10.0.0.1:7400"), address_of_member(here, {}, "db1:7400")
    ('10.0.0.1:7500', 'db1:7400')
    """
    if config.advertise:
        return config.advertise
    if config.name in moved:
        return moved[config.name]
    # A listen address with a different host may be valid only on the local machine.
    same_host = split_address(config.listen)[0] == split_address(known)[0]
    return config.listen if same_host else known


def address_warning(config: Config, address: str) -> str | None:
    """Return a warning if the node listens on another IP address than its advertised `address`."""
    listen_host, _ = split_address(config.listen)
    advertised_host, _ = split_address(address)
    are_ip_addresses = is_literal(listen_host) and is_literal(advertised_host)
    if listen_host == advertised_host or not are_ip_addresses or is_wildcard(config.listen):
        return None
    return (
        f"the cluster sends clients to {address}, but this node listens on {config.listen}; if "
        f"the node has moved, start it with --advertise {config.listen}"
    )
