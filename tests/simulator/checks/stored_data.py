"""Runs the checks of ``kvorum-server verify`` on the logs and rows of all members.

A finding is either corruption or a false report, which would make ``recover`` reject healthy data.
"""

from random import Random

from kvorum_server.offline.log_check import LogCheck
from kvorum_server.offline.report import Findings
from kvorum_server.offline.row_check import RowCheck
from tests.simulator.checks.checkers import require
from tests.simulator.world.cluster import Cluster


def check_stored_data(cluster: Cluster) -> None:
    """Raise Violation if ``verify`` would report corruption that was not injected."""
    for node in cluster.members:
        if node.is_corrupt:
            continue
        findings = Findings()
        log = LogCheck(findings, [])
        log.run(node.disk.copy(Random(0)), lambda done, count: None)
        for group, replica in log.replicas.items():
            if not replica.state_lost and group not in cluster.corrupted_groups:
                RowCheck(node.engine, replica, findings).run(lambda rows: None)
        lines = [finding.line() for finding in findings.kept]
        require(not lines, f"verify rejects the data of {node.name}: {lines}")
