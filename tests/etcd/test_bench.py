"""A smoke test of ``python -m bench etcd`` at a small size."""

from pathlib import Path

import pytest

from tests.integration.load_generators import need_load_generators
from tests.integration.test_bench import run_benchmark
from tests.kit.programs import require


@pytest.mark.timeout(300)
def test_etcd_benchmark_measures_both_sides_of_each_row(tmp_path: Path) -> None:
    need_load_generators()
    require("kube-apiserver")
    rows = [
        "range-leader-256-go",
        "put-follower-256-h2load",
        "kubernetes-create",
        "kubernetes-list",
    ]
    options = ("--rows", ",".join(rows), "--seconds", "1", "--objects", "1200")
    results = run_benchmark(tmp_path, "etcd", *options)
    assert [result["name"] for result in results] == rows
    for side in ("rounds", "baseline_rounds"):
        ranges, puts, created, listed = (result[side][0]["operations"] for result in results)
        assert ranges > 0
        assert puts > 0
        assert (created, listed) == (120, 1200)
