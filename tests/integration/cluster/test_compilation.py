"""The startup warning of an uncompiled node. ``make oldest`` runs this on a compiled build."""

import os

import pytest

from kvorum._core import dispatch
from kvorum_server.compilation import is_compiled
from tests.kit.cluster import Cluster


def test_only_an_interpreted_node_logs_one_warning(cluster: Cluster) -> None:
    for node in cluster.nodes:
        assert node.log.count("not compiled") == (not is_compiled())


def test_client_core_is_compiled_with_the_server() -> None:
    assert dispatch.__file__.endswith(".py") != is_compiled()


@pytest.mark.slow
def test_make_clusters_runs_compiled_nodes(cluster: Cluster) -> None:
    expected = "EXPECT_COMPILED" in os.environ or is_compiled()
    assert {"not compiled" not in node.log for node in cluster.nodes} == {expected}
