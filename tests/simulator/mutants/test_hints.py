"""Tests of ``make hints``."""

import json

from tests.simulator.mutants.hints import KINDS, main


def test_refresh_replaces_stale_hint_and_drops_removed_mutant(tmp_path):
    name, file = "reuse_replica_ids", tmp_path / "hints.json"
    file.write_text(json.dumps({"cluster": {"sync_nothing": 7}, "core": {name: 0, "removed": 1}}))
    assert main([name], file) == 0
    hints = json.loads(file.read_text())
    assert hints["core"][name] > 0
    assert KINDS["core"][name].run(hints["core"][name]).failure
    assert hints["cluster"]["sync_nothing"] == 7
    assert "removed" not in hints["core"]
