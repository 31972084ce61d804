"""``verify`` accepts the simulator's states at every feature level, and rejects a corrupt one."""

from dataclasses import replace

import pytest

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_server.node.limits import LargestMessages
from kvorum_server.storage.rows import Table, escape, table_prefix
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.stored_data import check_stored_data
from tests.simulator.options import LARGE_VALUE_BYTES
from tests.simulator.scenarios.scripted_cluster import CONFIG, KEYS, ScriptedCluster


@pytest.mark.parametrize("level", range(OLDEST_LEVEL, FEATURE_LEVEL + 1))
def test_states_with_leases_and_large_values_are_accepted(level: int) -> None:
    scripted = ScriptedCluster(
        nodes=1,
        config=replace(
            CONFIG,
            initial_level=level,
            lease_ttl_ms_min=1,
            history_revisions_max=10,
            undo_bytes_max=2000,
        ),
        keys=6,
        leases=0.6,
        value_bytes=LARGE_VALUE_BYTES,
        largest_messages=LargestMessages(),
    )
    for _ in range(20):
        scripted.run(150)
        check_stored_data(scripted.cluster)
    assert scripted.leader.manager.directory.level == level
    scripted.end()


def test_invalid_row_is_a_violation() -> None:
    scripted = ScriptedCluster(nodes=1)
    scripted.run(100)
    node = scripted.leader
    prefix = table_prefix(node.manager.replicas[KEYS].space, Table.CURRENT)
    node.engine.write({prefix + escape(b"key"): b"short"})
    with pytest.raises(Violation, match="the current row has an invalid length"):
        check_stored_data(scripted.cluster)
