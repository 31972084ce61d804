"""The report of a failed test includes the logs of its nodes."""

import os
import subprocess
import sys

from tests.kit.cluster import python_path

FAILING = """
def test_fails(tmp_path):
    (tmp_path / "n1.log").write_text("first\\n" + "the " "cause\\n" * 100)
    (tmp_path / "000004.log").write_text("binary")
    assert False
"""


def test_failed_test_shows_and_keeps_node_logs(tmp_path):
    (tmp_path / "test_one.py").write_text(FAILING)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--basetemp", "temporary"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": python_path()},
        capture_output=True,
        text=True,
    )
    assert done.stdout.count("the cause") == 30, done.stdout + done.stderr
    (kept,) = (tmp_path / "build/test-logs").rglob("*.log")
    assert kept.read_text().startswith("first\n")
