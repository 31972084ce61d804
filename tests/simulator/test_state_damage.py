"""Test that a silently corrupted row in a busy cluster is detected and its replica is rebuilt.

The seed determines message loss, duplication, delays, partitions and pauses. Nodes do not crash,
because a crash could discard the corrupt row.
"""

from dataclasses import replace

import pytest

from kvorum_server.config.options import Config
from tests.simulator.options import Options, draw_options
from tests.simulator.simulation import Simulation
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.scheduler import SECOND

GROUP = 1
SEEDS = range(6)


def busy(seed: int) -> Options:
    """Return options with frequent hash checks and no faults that fix or spread corruption."""
    options = draw_options(seed)
    config = replace(
        options.config,
        state_hash_interval_ms=300,
        # A snapshot would copy the corrupt row to other replicas.
        checkpoint_entries=1 << 30,
        checkpoint_bytes=1 << 30,
        checkpoint_age_ms=1 << 30,
        log_bytes_max=1 << 30,
        disk_reserve_bytes=0,
        pending_commands_max=Config().pending_commands_max,
    )
    return replace(
        options,
        config=config,
        nodes=3,
        crash_every=0,
        fill_every=0,
        reclaim_every=0,
        quota_every=0,
        error_every=0,
        flip_every=0,
        corrupt_rows_every=0,
        lose_state_every=0,
        wipe_every=0,
        restore_every=0,
        core_first=False,
        ranges=False,
        stale=0.0,
        safety=3 * SECOND,
    )


def still_corrupt(cluster: Cluster) -> list[str]:
    """Return the names of the current members that still have the corrupt row."""
    numbers = {number for number, _ in cluster.corrupt}
    return [one.name for one in cluster.nodes if one.number in numbers and not one.was_removed]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.rotated(after=2)
def test_a_changed_row_is_found_and_its_replica_rebuilt(seed: int) -> None:
    options = busy(seed)
    simulation = Simulation(seed, options)
    cluster = simulation.cluster

    def corrupt_follower() -> None:
        follower = next(
            node
            for node in cluster.nodes
            if node.manager is not None and not node.manager.replicas[GROUP].is_leader
        )
        cluster.corrupt_rows(follower, GROUP)

    simulation.scheduler.after(options.safety // 2, corrupt_follower)
    simulation.run()
    deadline = simulation.scheduler.now + 30 * SECOND
    while still_corrupt(cluster) and simulation.scheduler.now < deadline:
        simulation.scheduler.run(until=simulation.scheduler.now + SECOND)
    assert cluster.corrupted_groups == {GROUP}
    assert not still_corrupt(cluster), f"seed {seed}: the corrupt row was not detected"
    while (missing := cluster.converged()) and simulation.scheduler.now < deadline:
        simulation.scheduler.run(until=simulation.scheduler.now + SECOND)
    assert not missing
    assert not any(
        node.manager and node.manager.replicas[GROUP].consensus.rebuilding for node in cluster.nodes
    )
    for node in cluster.nodes:
        cluster.compare_rows(node, GROUP)
