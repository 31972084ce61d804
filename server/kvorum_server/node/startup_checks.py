"""Whether a node may begin: what it was told against what its data directory holds.

A directory that belongs to no cluster yet says nothing, so the node has to be told how it gets one:
by the names of the nodes of a new one, or by members of a running one. Afterwards the bootstrap
record in the directory decides, and what a node is told may repeat it or be left out, never
contradict it: somebody who asks for another protocol, other nodes or another name believes to have
another cluster before him, and should hear so before it serves. Addresses are no contradiction:
nodes are who they are wherever they listen, and another address is where one has moved.

Everything wrong is a ConfigError, one line with the remedy. What nodes find out about each other
only when they meet is in ``peers/handshake.py``.
"""

from collections.abc import Mapping

from kvorum_proto.agreement import flaw_in_write_quorum
from kvorum_proto.net.endpoints import is_literal
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config import Config, ConfigError
from kvorum_server.initial_cluster import InitialCluster, is_everywhere, split_address
from kvorum_server.placement.bootstrap import choices_of, choices_told


def check_first_start(config: Config, initial_cluster: InitialCluster | None) -> None:
    """For a node that belongs to no cluster and joins none: it must be one of those that found one.

    Raises ConfigError.
    """
    if initial_cluster is None:
        raise ConfigError(
            "initial_cluster is missing; name the nodes of a new cluster, this one included: "
            f"--initial-cluster {config.name}={config.listen}, or members of a running one: "
            "--join HOST:PORT,..."
        )
    if config.name not in initial_cluster.addresses:
        raise ConfigError(f"name is {config.name!r}, which initial_cluster does not name")
    replicas = min(config.replicas, len(initial_cluster.members))
    flaw = flaw_in_write_quorum(config.write_quorum, replicas=replicas, protocol=config.protocol)
    if flaw:
        raise ConfigError(flaw)


def check_restart(
    config: Config, initial_cluster: InitialCluster | None, bootstrap: Bootstrap, own_name: str
) -> None:
    """For a node whose directory belongs to a cluster, in which it is called ``own_name``; empty
    when it does not know.

    Raises ConfigError.
    """
    names = {member.name for member in bootstrap.members}
    if initial_cluster is not None and names != set(initial_cluster.addresses):
        known = ",".join(f"{member.name}={member.address}" for member in bootstrap.members)
        raise ConfigError(
            f"initial_cluster disagrees with the data in {config.data}, which began as "
            f"{known}; name these nodes, at the addresses that they have today, or choose another "
            "--data directory"
        )
    kept = choices_of(bootstrap)
    for option, told in choices_told(config, founds=False).items():
        if told != kept[option]:
            raise ConfigError(
                f"{option} is {told}, but the cluster of {config.data} has {kept[option]} for its "
                "life; leave the option out, or choose another --data directory"
            )
    if own_name not in ("", config.name):
        raise ConfigError(
            f"name is {config.name!r}, but {config.data} is the data directory of {own_name!r}; "
            "choose another --data directory"
        )


def moved_members(
    initial_cluster: InitialCluster | None, bootstrap: Bootstrap | None
) -> Mapping[str, str]:
    """The members that the operator names with other addresses than the cluster began with."""
    if initial_cluster is None or bootstrap is None:
        return {}
    born = {member.name: member.address for member in bootstrap.members}
    return {
        name: address
        for name, address in initial_cluster.members
        if born.get(name, address) != address
    }


def address_of_member(config: Config, moved: Mapping[str, str], known: str) -> str:
    """Where others should reach a member that the cluster has at ``known``.

    What an operator says counts. Where a node listens may be how only its own machine sees it, so
    by itself that moves a node no further than to another port.

    >>> here = Config(listen="10.0.0.1:7500")
    >>> address_of_member(here, {}, "10.0.0.1:7400"), address_of_member(here, {}, "db1:7400")
    ('10.0.0.1:7500', 'db1:7400')
    """
    if config.advertise or config.name in moved:
        return config.advertise or moved[config.name]
    same_host = split_address(config.listen)[0] == split_address(known)[0]
    return config.listen if same_host else known


def address_warning(config: Config, address: str) -> str:
    """What an operator should know when a member listens elsewhere than where others reach it, by
    IP address both; empty when nothing is odd.
    """
    hosts = [split_address(each)[0] for each in (config.listen, address)]
    if hosts[0] == hosts[1] or not all(map(is_literal, hosts)) or is_everywhere(config.listen):
        return ""
    return (
        f"the cluster sends clients to {address}, and this node listens on {config.listen}; if it "
        f"has moved, start it with --advertise {config.listen}"
    )
