"""``kvorum-server token`` on directories from which no token can be created."""

from pathlib import Path

import pytest

from kvorum_server.offline import ToolError
from kvorum_server.offline.token import main
from tests.unit.server.offline.offline_setup import DiskNode, fingerprint


def test_token_is_rejected_when_auth_is_disabled(tmp_path: Path) -> None:
    node = DiskNode(tmp_path)
    node.found()
    node.stop()
    before = fingerprint(tmp_path)
    with pytest.raises(ToolError, match="auth is not enabled in this cluster"):
        main(["--data", str(tmp_path)])
    assert fingerprint(tmp_path) == before


def test_a_node_that_never_was_in_a_cluster_has_no_catalog(tmp_path: Path) -> None:
    DiskNode(tmp_path).stop()
    with pytest.raises(ToolError, match="no copy of the cluster's users"):
        main(["--data", str(tmp_path)])
