"""Smoke test of the benchmark, with three nodes and a separate client process."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.timeout(120)
def test_short_benchmark_reports_measurements(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    few = "--systems kvorum --operations put --in-flight 1 --rounds 1 --seconds 0.2 --keys 100"
    options = [*few.split(" "), "--json", str(report)]
    subprocess.run([sys.executable, "-m", "bench", "throughput", *options], cwd=ROOT, check=True)
    (result,) = json.loads(report.read_text())["results"]
    (measurements,) = result["rounds"]
    assert measurements["operations"] > 0
    assert measurements["failures"] == 0
