"""A smoke test of the benchmarks, with real nodes and separate client processes."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import costs, etcd_api, go_client
from bench.etcd_nodes import EtcdSystem
from tests.integration.support.released import PREVIOUS, installed

ROOT = Path(__file__).resolve().parents[3]
SHORT = ("--rounds", "1", "--seconds", "0.2", "--keys", "100")


def run_benchmark(directory: Path, *arguments: str) -> list[dict[str, Any]]:
    """Run ``python -m bench`` briefly and return its JSON results."""
    report = directory / "report.json"
    command = [sys.executable, "-m", "bench", *SHORT, *arguments, "--json", str(report)]
    subprocess.run(command, cwd=ROOT, check=True)
    results: list[dict[str, Any]] = json.loads(report.read_text())["results"]
    return results


def test_short_benchmark_reports_measurements(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "options", "--rows", "paxos-put-1")
    (measurement,) = result["rounds"]
    assert measurement["operations"] > 0
    assert measurement["failures"] == 0


@pytest.mark.rotated
@pytest.mark.timeout(600)  # with an empty cache, Go first builds etcd's client
def test_etcd_benchmark_runs_every_workload_of_the_go_client(tmp_path: Path) -> None:
    if reason := go_client.missing() or EtcdSystem.missing():
        pytest.skip(reason)
    rows = "get-1,prefix,list-go,count,mixed,put-16,update-16,lock,keepalive"
    results = run_benchmark(tmp_path, "etcd", "--rows", rows)
    workloads = {row.operation for row in etcd_api.GO_ROWS}
    assert {result["name"].partition("-")[0] for result in results} == workloads


@pytest.mark.slow
@pytest.mark.rotated
@pytest.mark.timeout(600)
def test_python_benchmark_names_the_other_interpreter(tmp_path: Path) -> None:
    if reason := go_client.missing():
        pytest.skip(reason)
    (result,) = run_benchmark(tmp_path, "python", "--rows", "get-1", "--python", sys.executable)
    assert result["baseline_name"] == f"Python {platform.python_version()}"


@pytest.mark.slow
@pytest.mark.timeout(600)  # the release may have to be built
@pytest.mark.rotated
def test_revisions_benchmark_runs_the_clients_of_the_previous_release(tmp_path: Path) -> None:
    baseline = str(installed(PREVIOUS))
    rows = ["put-1-asyncio", "put-1-blocking"]
    results = run_benchmark(tmp_path, "revisions", "--baseline", baseline, "--rows", ",".join(rows))
    assert [result["name"] for result in results] == rows
    assert all(result["baseline_rounds"][0]["operations"] for result in results)


@pytest.mark.slow
@pytest.mark.rotated
def test_recipes_benchmark_compares_partitions_without_other_systems(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "recipes", "--rows", "across-1")
    assert result["baseline_name"] == "one partition"
    assert result["rounds"][0]["operations"] > 0


def test_recipes_benchmark_without_a_program_exits_with_a_remedy(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "bench", "recipes", "--against", "redis"]
    environment = os.environ | {"PATH": str(tmp_path)}
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "Redis is not installed; install it (Debian: apt-get install redis" in done.stderr


@pytest.mark.slow
@pytest.mark.rotated
def test_limits_benchmark_counts_the_writes_of_the_hits(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "limits")
    (writes,) = result["rounds"]["writes per hit"]
    assert writes > 0


@pytest.mark.slow
@pytest.mark.rotated
def test_idle_benchmark_counts_the_add_claim_and_finish_of_each_job(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "idle", "--clients", "2")
    for kind in ("plain", "delayed"):
        (writes,) = result["rounds"][f"writes per {kind} job"]
        assert writes >= 3


@pytest.mark.slow
@pytest.mark.rotated
def test_availability_benchmark_serves_all_clients_after_a_failover(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "availability", "--rows", "clients", "--clients", "10")
    assert result["rounds"]["kill-clients: failed puts"] == [0]
    assert result["rounds"]["kill-clients: restart, failed puts"] == [0]


@pytest.mark.slow
@pytest.mark.rotated
def test_window_benchmark_measures_three_lifetimes(tmp_path: Path) -> None:
    (result,) = run_benchmark(tmp_path, "window", "--keys", "300")
    assert sum(name.startswith("longest") for name in result["rounds"]) == 3


@pytest.mark.slow
@pytest.mark.rotated
@pytest.mark.timeout(600)
def test_costs_benchmark_runs_every_workload_against_etcd(tmp_path: Path) -> None:
    if reason := EtcdSystem.missing():
        pytest.skip(reason)
    rows = [row.name for row in costs.ROWS if row.setup == "etcd"]
    (result,) = run_benchmark(tmp_path, "costs", "--rows", ",".join(rows))
    assert list(result["milliseconds"]) == rows
    assert all(systems["kvorum"][0] > 0 for systems in result["milliseconds"].values())


def test_large_benchmark_on_too_small_a_disk_exits_with_a_remedy() -> None:
    command = [sys.executable, "-m", "bench", "large", "--gib", "1e9"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "use a smaller --gib" in done.stderr
