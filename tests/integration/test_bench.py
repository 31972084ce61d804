"""Smoke tests of the benchmarks, with real nodes and separate client processes."""

import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from bench import grpc_go, large
from bench.grpc_endpoint import STORE, Endpoint
from bench.load import Job
from kvorum_server.config import GIB
from tests.integration.load_generators import need_load_generators
from tests.kit.cluster import running_cluster

ROOT = Path(__file__).resolve().parents[2]
SHORT = ("--rounds", "1", "--seconds", "0.2", "--keys", "100")


def run_benchmark(directory: Path, *arguments: str) -> list[dict[str, Any]]:
    """Run ``python -m bench`` briefly and return its JSON results."""
    report = directory / "report.json"
    command = [sys.executable, "-m", "bench", *SHORT, *arguments, "--json", str(report)]
    subprocess.run(command, cwd=ROOT, check=True)
    results: list[dict[str, Any]] = json.loads(report.read_text())["results"]
    return results


def test_short_benchmark_reports_measurements(tmp_path: Path) -> None:
    options = ("--systems", "kvorum", "--operations", "put", "--in-flight", "1")
    (result,) = run_benchmark(tmp_path, "throughput", *options)
    (measurement,) = result["rounds"]
    assert measurement["operations"] > 0
    assert measurement["failures"] == 0


def test_revisions_benchmark_runs_the_baseline_packages(tmp_path: Path) -> None:
    baseline, imported = tmp_path / "baseline", tmp_path / "imported"
    for package in ("client/kvorum", "proto/kvorum_proto", "server/kvorum_server"):
        shutil.copytree(ROOT / package, baseline / Path(package).name)
    with (baseline / "kvorum_proto/__init__.py").open("a") as module:
        module.write(f"\nwith open({str(imported)!r}, 'a') as _file:\n    _file.write('x')\n")
    options = ("--baseline", str(baseline), "--operations", "put", "--in-flight", "1")
    (result,) = run_benchmark(tmp_path, "revisions", *options)
    assert result["rounds"][0]["operations"] > 0
    assert result["baseline_rounds"][0]["operations"] > 0
    assert len(imported.read_text()) == 4, "three nodes and one client"


@pytest.mark.timeout(600)
def test_large_benchmark_finds_all_keys_in_each_phase_and_cleans_up(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    results = run_benchmark(tmp_path, "large", "--gib", str(1 / 128), "--directory", str(data))
    values = {result["name"]: result["value"] for result in results}
    for phase in ("after loading", "on n2", "after the restore"):
        assert values[f"keys {phase}"] == 1024
    assert values["keys after the deletion"] == 512
    assert values["put p99 ratio"] > 0
    assert not list(data.iterdir())


def test_large_benchmark_uses_as_many_nodes_as_fit_on_the_disk() -> None:
    assert [large.nodes_that_fit(10 * GIB, free * GIB) for free in (100, 50)] == [3, 2]
    with pytest.raises(SystemExit, match="use a smaller --gib"):
        large.nodes_that_fit(10 * GIB, 30 * GIB)


@pytest.mark.timeout(300)
def test_grpc_benchmark_measures_both_sides_of_each_row(tmp_path: Path) -> None:
    need_load_generators()
    rows = ["put-follower-1-h2load", "get-follower-1-go", "watch-1-go", "tls-put-256-go"]
    results = run_benchmark(tmp_path, "grpc", "--rows", ",".join(rows), "--seconds", "1")
    assert [result["name"] for result in results] == rows
    for result in results:
        assert result["rounds"][0]["operations"] > 0
        assert result["baseline_rounds"][0]["operations"] > 0


@pytest.mark.timeout(300)
async def test_go_load_generator_fails_on_error_status_and_on_missing_key(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    need_load_generators()
    program = grpc_go.build(tmp_path)
    job = Job(operation="get", in_flight=1, seconds=0.2, keys=10)
    async with running_cluster(tmp_path, 1) as cluster:
        unknown_method = Endpoint(replace(STORE, get="/no.Service/Get"), cluster.endpoints)
        with pytest.raises(AssertionError, match="failed"):
            await grpc_go.run(program, unknown_method, job)
        assert "Unimplemented" in capfd.readouterr().err
        with pytest.raises(AssertionError, match="failed"):
            await grpc_go.run(program, Endpoint(STORE, cluster.endpoints), job)
        assert "contains no value" in capfd.readouterr().err
