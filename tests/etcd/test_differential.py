"""kvorum and a real etcd return the same results for random requests."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from kvorum_proto import etcd_pb2 as etcd
from tests.etcd.differential.comparison import TAGGED, Comparison, running_comparison
from tests.etcd.differential.endpoint import Difference
from tests.etcd.differential.tolerated import Row
from tests.kit.programs import require

pytestmark = pytest.mark.timeout(600)

REFERENCE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "etcd.md"


@pytest.fixture
def options() -> Sequence[str]:
    return ()


@pytest.fixture
def comparison(options: Sequence[str], tmp_path: Path) -> Iterator[Comparison]:
    require("etcd")
    with running_comparison(tmp_path, options) as running:
        yield running


@pytest.mark.parametrize(
    ("options", "seed", "count"),
    [((), 1, 1500), (TAGGED, 2, 1500), ((), 1, 3500)],
    ids=["plain", "tagged", "long"],
)
@pytest.mark.rotated(after=1)
def test_random_requests_show_no_undocumented_difference(
    comparison: Comparison, seed: int, count: int
) -> None:
    comparison.run(seed, count)
    succeeded = {kind for kind, outcome in comparison.outcomes if outcome == "OK"}
    assert len(succeeded) == 11, "every type of request has succeeded"
    assert comparison.events > count
    assert comparison.large_deletes > 0, "the large phases have run"


def test_every_tolerated_difference_is_documented() -> None:
    table = REFERENCE.read_text()
    assert [row for row in Row if f"\n| {row.value}" not in table] == []


@pytest.mark.parametrize("options", [("--lease-ttl-ms-max", "8760h")], ids=["shorter TTL"])
def test_different_limit_is_reported(comparison: Comparison) -> None:
    with pytest.raises(Difference, match=r"(?s)LeaseGrantRequest differ.*too large lease TTL"):
        comparison.run(1, 500)


def test_different_value_is_reported_for_reads_and_watches(comparison: Comparison) -> None:
    comparison.reference.Put(etcd.PutRequest(key=b"a", value=b"one"))
    comparison.nodes[0].Put(etcd.PutRequest(key=b"a", value=b"other"))
    comparison.send(etcd.RangeRequest(key=b"a", keys_only=True))
    with pytest.raises(Difference, match=r'(?s)RangeRequest differ.*\+ +value: "other"'):
        comparison.send(etcd.RangeRequest(key=b"a", sort_target=etcd.RangeRequest.MOD))
    comparison.send(etcd.WatchCreateRequest(key=b"a", start_revision=2))
    with pytest.raises(Difference, match=r'(?s)WatchCreateRequest differ.*\+ +value: "other"'):
        comparison.compare_watches()
