"""Run the README's etcdctl commands, and compare their output with the page."""

from tests.kit.docs import DEFAULT_ENDPOINTS, run, steps, tour_block
from tests.kit.programs import require


def test_etcdctl_walkthrough_matches_the_readme(cluster, tmp_path):
    block = tour_block("README.md", "console", "etcdctl").replace("etcdctl", require("etcdctl"))
    for default, node in zip(DEFAULT_ENDPOINTS.split(","), cluster.nodes, strict=True):
        block = block.replace(default, node.address)
    commands = steps(block)
    assert len(commands) == 2
    for command, expected in commands:
        assert run(command, cluster.endpoints, tmp_path) == expected, f"$ {command}"
