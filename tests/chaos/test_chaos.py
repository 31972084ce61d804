"""Short versions of the ``make chaos`` campaign and of ``bench.failover``."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.network import NAMESPACES, environment, sweep
from tests.chaos.permission import need_namespaces
from tests.chaos.short_campaign import SECONDS, SEED
from tests.chaos.topology import NAME_PREFIX
from tests.kit.protocols import each_protocol

pytestmark = pytest.mark.timeout(300)

WAIT_TIMEOUT_SECONDS = 240


def run(module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `module` as a subprocess, because it enters a namespace."""
    need_namespaces()
    command = [sys.executable, "-m", module, *arguments]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment()
    )
    try:
        output, errors = process.communicate(timeout=WAIT_TIMEOUT_SECONDS)
        assert not list(NAMESPACES.glob(f"{NAME_PREFIX}-{process.pid}-*")), errors
    finally:
        with process:
            process.kill()
        sweep()
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


@each_protocol
def test_a_short_run_is_clean_and_leaves_a_report(consensus: str, tmp_path: Path) -> None:
    report = tmp_path / "report"
    schedule = ("--seed", str(SEED), "--seconds", str(SECONDS))
    done = run("tests.chaos", *schedule, "--consensus", consensus, "--report", str(report))
    print(done.stdout, done.stderr)
    assert done.returncode == 0, f"see {report}"
    text = (report / "report.md").read_text()
    assert "**Passed.**" in text
    assert f"--seed {SEED} --seconds {SECONDS}" in text
    assert "| partition |" in text
    assert re.search(r"etcd's API checked \| [1-9]", text)
    assert str(report) in done.stdout


@pytest.mark.rotated
def test_an_outage_is_measured() -> None:
    done = run("bench.failover", "--kind", "partition", "--times", "1")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "partition: median" in done.stdout
