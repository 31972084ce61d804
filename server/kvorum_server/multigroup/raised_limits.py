"""Copies raised limits from the catalog into the log of each partition."""

from collections.abc import Iterable

from kvorum_proto.command_pb2 import RaiseLimits, Submission
from kvorum_server.cluster_limits import higher_limits, limits_of
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.replica.replica import Replica


def follow_limits(catalog: CatalogMachine, replicas: Iterable[Replica]) -> Submission | None:
    """Propose the catalog's limits in the partitions that this node leads.

    Return a command for the catalog if a partition has higher limits. That can happen after
    ``recover --force-new-cluster``, if the catalog has lost the entry that raised them.
    """
    wanted = limits_of(catalog.config)
    lost = {}
    for replica in replicas:
        if not replica.is_leader:
            continue
        replica.set_limits(catalog.config)
        config = replica.machine.config
        if (current := limits_of(config)) != wanted:
            lost.update(higher_limits(catalog.config, current))
            if missing := higher_limits(config, wanted):
                replica.upkeep.submit(Submission(adopt_limits=RaiseLimits(limits=missing)))
    return Submission(raise_limits=RaiseLimits(limits=lost)) if lost else None


def highest_limits(replicas: Iterable[Replica]) -> dict[str, int]:
    found: dict[str, int] = {}
    for replica in replicas:
        for name, value in limits_of(replica.machine.config).items():
            found[name] = max(value, found.get(name, 0))
    return found
