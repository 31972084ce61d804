"""The leak check names the collections that a node keeps without clients."""

import pytest

from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.leaks import check_no_leaks
from tests.simulator.scenarios.scripted_cluster import KEYS, ScriptedCluster
from tests.simulator.world.scheduler import SECOND


def test_event_buffer_and_table_entry_without_clients_are_violations() -> None:
    scripted = ScriptedCluster(nodes=1, watchers=1, liveness=SECOND)
    scripted.run(200)
    check_no_leaks(scripted.cluster)
    manager = scripted.leader.manager
    manager.replicas[KEYS].machine.changes.listen()
    manager._watches._fresh_at[KEYS] = 0
    with pytest.raises(Violation, match=r"n1: Versions\.recent.*n1: WatchManager\._fresh_at"):
        check_no_leaks(scripted.cluster)
