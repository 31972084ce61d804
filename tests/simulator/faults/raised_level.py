"""The operator raises the feature level while faults are injected."""

import random

from kvorum_proto.command_pb2 import RaiseLevel, Submission
from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from tests.simulator.faults.operator import Operator
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.cluster import Cluster


class LevelRaiser:
    """Takes a cluster that starts at the previous release's level to the highest one.

    The requests come at random times and may be lost, so some runs end at the lower level.
    """

    def __init__(self, cluster: Cluster, operator: Operator, seed: int) -> None:
        self._cluster, self._operator = cluster, operator
        self._schedule = FaultSchedule(cluster.scheduler, random.Random(f"{seed} level"))

    def start(self) -> None:
        """Schedule requests if the cluster starts at the lower level."""
        options = self._cluster.options
        if options.config.initial_level == OLDEST_LEVEL:
            self._schedule.every(options.safety // 2, self._raise)

    def stop(self) -> None:
        """Send no further requests."""
        self._schedule.stop()

    def _raise(self) -> None:
        command = Submission(raise_level=RaiseLevel(level=FEATURE_LEVEL))
        if self._operator.send(command, self._schedule.generator):
            self._cluster.count("operator: level")
            self._cluster.trace.note("operator", f"level {FEATURE_LEVEL}")
