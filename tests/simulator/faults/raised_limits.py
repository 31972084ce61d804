"""The operator raises cluster limits while faults are injected."""

import random
from collections.abc import Sequence

from kvorum_proto.command_pb2 import RaiseLimits, Submission
from kvorum_server.cluster_limits import (
    CLUSTER_SETTINGS,
    limits_of,
    node_problem,
    raise_problem,
    with_raised,
)
from kvorum_server.node import limits
from tests.simulator.faults.operator import Operator
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node

# The workload records `range_keys_max` in each operation when it sends it.
NAMES = [name for name in CLUSTER_SETTINGS if name != "range_keys_max"]


class LimitRaiser:
    """Raises limits in small steps, so that the workload keeps reaching them."""

    def __init__(self, cluster: Cluster, operator: Operator, seed: int) -> None:
        self._cluster, self._operator = cluster, operator
        self._schedule = FaultSchedule(cluster.scheduler, random.Random(f"{seed} limits"))
        self._requested = cluster.options.config

    def start(self) -> None:
        """Schedule raises if the options enable them."""
        self._schedule.every(self._cluster.options.limits_every, self._raise)

    def stop(self) -> None:
        """Send no further raises."""
        self._schedule.stop()

    def missing(self, core: Sequence[Node] | None) -> str:
        """Return an empty string unless the repaired cluster's groups have different limits."""
        if core is not None or not self._cluster.options.limits_every:
            return ""
        found = {
            tuple(limits_of(replica.machine.config).values())
            for node in self._cluster.members
            if node.manager is not None
            for replica in node.manager.replicas.values()
            if replica.is_leader
        }
        return f"the groups have different limits: {sorted(found)}" if len(found) > 1 else ""

    def _raise(self) -> None:
        generator, options, before = (
            self._schedule.generator,
            self._cluster.options,
            self._requested,
        )
        wanted = {
            name: getattr(before, name) + 1 + getattr(options.config, name) // 4
            for name in generator.sample(NAMES, 5)
        }
        after = with_raised(before, wanted)
        # The catalog does not know that simulated frames can be smaller than real ones.
        _, conflicts = limits.clamp(after, limits.AT_MOST, min, options.largest_messages)
        if conflicts or raise_problem(before, wanted) or node_problem(before, wanted):
            return
        self._requested = after
        if self._operator.send(Submission(raise_limits=RaiseLimits(limits=wanted)), generator):
            self._cluster.count("operator: limits")
            self._cluster.trace.note("operator", f"limits {wanted}")
