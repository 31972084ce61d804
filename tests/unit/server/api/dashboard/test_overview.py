"""The cluster overview that the dashboard receives."""

from dataclasses import replace

from kvorum import Activity, ClusterStatus, Partition, TransactionInfo
from kvorum_server.api.dashboard.overview import overview_of
from tests.unit.client.status_setup import node

HALF = 1 << 63


def test_the_overview_has_nodes_partitions_and_problems() -> None:
    table = (Partition(1, 0, HALF - 1, "", ()), Partition(2, HALF, 2 * HALF - 1, "", ()))
    activity = (Activity(1.0, 5.0, answered=500, refused=10, median_ms=1.0, slow_ms=9.0),)
    first = replace(node(1), partitions=table, activity=activity)
    status = ClusterStatus((first, node(2)), (("h3:7400", "h3:7400 is silent"),))
    found = overview_of(status, ())
    assert [(one["name"], one["answers"]) for one in found["nodes"]] == [
        ("n1", True),
        ("n2", True),
        ("n3", False),
    ]
    assert found["nodes"][0]["leads"] == 1
    assert found["nodes"][0]["activity"][0]["per_second"] == 100.0
    assert found["problems"][0]["text"].startswith("no responding node holds partition 2")
    assert found["problems"][1]["text"] == "n3 does not answer: h3:7400 is silent"
    with_leader, lost = found["partitions"]
    assert (
        with_leader["from"],
        with_leader["to"],
        with_leader["leader"],
        with_leader["nodes"],
    ) == (
        0,
        0.5,
        "n1",
        ["n1", "n2", "n3"],
    )
    assert (lost["to"], lost["leader"], lost["nodes"]) == (1, "", [])


def test_in_doubt_transactions_are_listed_or_unknown() -> None:
    status = ClusterStatus((node(1),), ())
    assert overview_of(status, None)["transactions"] is None
    one = TransactionInfo("ab", "pending", 3.0, 1, (1, 2), 4, 5.0)
    (transaction,) = overview_of(status, [one])["transactions"]
    assert (transaction["id"], transaction["partitions"], transaction["locks"]) == ("ab", (1, 2), 4)


def test_dead_replica_is_listed_as_down() -> None:
    first = replace(node(1), partitions=(Partition(1, 0, 2 * HALF - 1, "", ()),))
    found = overview_of(ClusterStatus((first, node(2)), ()), ())
    assert [one["state"] for one in found["nodes"]] == ["up", "up", "not responding"]
    assert [(one["leader"], one["down"]) for one in found["partitions"]] == [("n1", ["n3"])]


def test_isolated_leader_is_shown_without_quorum() -> None:
    first = replace(node(1), partitions=(Partition(1, 0, 2 * HALF - 1, "", ()),))
    found = overview_of(ClusterStatus((first,), ()), None)
    assert found["nodes"][0]["state"] == "no quorum"
    assert [(one["leader"], one["down"]) for one in found["partitions"]] == [("", ["n2", "n3"])]


def test_unreachable_cluster_has_empty_overview() -> None:
    found = overview_of(ClusterStatus((), (("h1:7400", "silent"),)), None)
    assert (found["cluster"], found["nodes"], found["partitions"]) == ("", [], [])
