"""Run the golden scripts for the key-value machine, watches and partition placement."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.scripts.kv_runner import Interpreter, Runner, run_script
from tests.scripts.placement_runner import PlacementRunner
from tests.scripts.watch_runner import WatchRunner

RUNNERS: dict[str, Callable[[], Interpreter]] = {
    "mvcc": Runner,
    "placement": PlacementRunner,
    "watch": WatchRunner,
}
SCRIPTS = sorted(path for name in RUNNERS for path in Path(__file__).parent.glob(f"{name}/*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_golden_script_output_matches(path: Path) -> None:
    expected = path.read_text()
    actual = run_script(expected, RUNNERS[path.parent.name]())
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(actual)
        return
    assert actual == expected


def test_golden_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 10
