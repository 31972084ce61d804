"""Tests that new and restored clusters reach the feature level with which they were created.

The feature level is the version of the stored formats and commands that a cluster uses.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.events import Bootstrapped
from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.offline.restore import restore
from tests.unit.server.multigroup.manager_setup import CONFIG, Machine
from tests.unit.server.offline.restore_setup import (
    bootstrap_record,
    file_of,
    ignore_progress,
    opened,
    restore_options,
)


@pytest.mark.slow
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("saved", range(1, FEATURE_LEVEL + 1))
def test_restored_cluster_reaches_the_highest_level_unless_held(
    saved: int, is_held: bool, tmp_path: Path
) -> None:
    file_of(tmp_path / "a.kvb", level=saved)
    level = max(saved, OLDEST_LEVEL) if is_held else FEATURE_LEVEL
    alone = InitialCluster.parse("n1=127.0.0.1:7400")
    options = restore_options(tmp_path, cluster=alone, replicas=1)
    restore(replace(options, level=1) if is_held else options, ignore_progress)
    bootstrap = bootstrap_record(tmp_path / "n1")
    machine = Machine(bootstrap.members[0].identity)
    machine.turn(Bootstrapped(bootstrap))
    machine.tick(CONFIG.election_ticks_max + 3 * REPORT_TICKS)
    assert machine.manager.directory.level == level
    catalog = machine.manager.directory.catalog
    assert catalog is not None
    assert catalog.level == level


def test_nodes_restored_at_different_levels_belong_to_different_clusters(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb", level=OLDEST_LEVEL)
    newest = restore_options(tmp_path)
    held = replace(newest, data=tmp_path / "held", level=OLDEST_LEVEL)
    assert len({restore(one, ignore_progress)["cluster_id"] for one in (newest, held)}) == 2


def test_restored_node_has_the_highest_level_before_any_election(tmp_path: Path) -> None:
    file_of(tmp_path / "a.kvb", level=FEATURE_LEVEL)
    restore(restore_options(tmp_path), ignore_progress)
    _, manager, _ = opened(tmp_path / "n1")
    assert manager.directory.level == FEATURE_LEVEL


def test_initial_level_above_the_supported_level_is_rejected() -> None:
    with pytest.raises(ConfigError, match=f"supports feature levels up to {FEATURE_LEVEL}"):
        Config(initial_level=FEATURE_LEVEL + 1)
