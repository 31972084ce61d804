"""A smoke test of the benchmarks, with real nodes and separate client processes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import etcd_api, grpc_go, h2load, large
from bench.etcd_nodes import EtcdSystem
from kvorum_server.config import GIB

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


def test_etcd_benchmark_runs_every_workload_of_the_go_client(tmp_path: Path) -> None:
    if reason := grpc_go.missing(etcd_api.GO_LIBRARY) or EtcdSystem.missing():
        pytest.skip(reason)
    rows = "get-1,prefix,list-go,count,mixed,put-16,update-16,lock,keepalive"
    results = run_benchmark(tmp_path, "etcd", "--rows", rows)
    workloads = {row.operation for row in etcd_api.ROWS if row.generator == "go"}
    assert {result["name"].partition("-")[0] for result in results} == workloads


def test_grpc_benchmark_calls_store_with_h2load_and_grpc_go(tmp_path: Path) -> None:
    if reason := grpc_go.missing() or h2load.missing() or EtcdSystem.missing():
        pytest.skip(reason)
    results = run_benchmark(tmp_path, "grpc", "--rows", "follower-256")
    assert [result["name"] for result in results] == [
        f"{operation}-follower-256-{tool}"
        for operation in ("put", "get")
        for tool in ("h2load", "go")
    ]


def test_large_benchmark_uses_as_many_nodes_as_fit_on_the_disk() -> None:
    assert [large.nodes_that_fit(10 * GIB, free * GIB) for free in (100, 50)] == [3, 2]
    with pytest.raises(SystemExit, match="use a smaller --gib"):
        large.nodes_that_fit(10 * GIB, 30 * GIB)
