"""The startup warning of an uncompiled node. ``make oldest`` runs this on a compiled build."""

from kvorum_server.compilation import is_compiled
from tests.kit.cluster import Cluster


def test_only_an_interpreted_node_logs_one_warning(cluster: Cluster) -> None:
    for node in cluster.nodes:
        assert node.log.count("not compiled") == (not is_compiled())
