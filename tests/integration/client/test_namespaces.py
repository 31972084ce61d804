"""Isolation between namespaces on a cluster with three partitions.

``test_docstring_examples`` checks that each SDK method works in a namespace.
"""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from kvorum import JSON, AsyncClient, Client, Conflict, DeleteRange, Get, Increment, Put, Scan
from tests.kit.cluster import Cluster, reusable_cluster
from tests.kit.shell import Shell


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ["--partitions", "3"]
    with reusable_cluster(tmp_path_factory.mktemp("namespaces"), options=options) as cluster:
        yield cluster


@pytest.fixture
async def team(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Yield a client in the namespace ``team-a``."""
    async with AsyncClient(cluster.endpoints, namespace="team-a") as client:
        yield client


@pytest.fixture
async def neighbour(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Yield a client whose namespace has ``team-a`` as a string prefix."""
    async with AsyncClient(cluster.endpoints, namespace="team-ab") as client:
        yield client


async def test_namespaces_are_isolated(
    team: AsyncClient, neighbour: AsyncClient, kv: AsyncClient
) -> None:
    await kv.put("team-a", "no key of the namespace")
    async with neighbour.watch() as watch, team.view() as view:
        await team.put_many({"x": "1", "y": "2", "{t}z": "3"})
        await neighbour.put("x", "other")
        await view.wait_for()
        assert sorted(view) == [b"x", b"y", b"{t}z"]
        event = await watch.next(timeout=10)
        assert event is not None
        assert (event.key, event.value) == (b"x", b"other")
    assert [item.key async for item in team.scan(reverse=True, page_size=1)] == [
        b"{t}z",
        b"y",
        b"x",
    ]
    assert await neighbour.count() == 1
    snapshot = await team.snapshot()
    assert [item.key async for item in snapshot.scan()] == [b"x", b"y", b"{t}z"]
    assert (await snapshot.get("x")).value == b"1"
    assert await snapshot.count() == 3
    assert (await team.delete_range(everything=True, previous=True)).previous[0].key == b"x"
    assert [item.key async for item in kv.scan()] == [b"team-a", b"team-ab/x"]


async def test_txn_keys_and_results_are_relative_to_the_namespace(
    team: AsyncClient, kv: AsyncClient
) -> None:
    await team.put("{t}a", "1")
    await team.put("{t}x1", "1")
    await kv.put("{t}a", "7")
    result = await team.txn(
        when=[team.value("{t}a") == "1", team.version("{t}x", end="{t}y") == 1],
        then=[
            Put("{t}a", "2", previous=True),
            Get("{t}a"),
            Increment("{t}n"),
            Scan(prefix="{t}"),
            DeleteRange(prefix="{t}x", previous=True),
        ],
    )
    put, got, number, page, deleted = result.results
    assert (put.previous.key, got.key, number) == (b"{t}a", b"{t}a", 1)  # type: ignore[union-attr]
    assert [item.key for item in page.items] == [b"{t}a", b"{t}n", b"{t}x1"]  # type: ignore[union-attr]
    assert [item.key for item in deleted.previous] == [b"{t}x1"]  # type: ignore[union-attr]
    assert await kv.count(prefix="{t}") == 1


async def test_errors_report_keys_without_the_namespace(team: AsyncClient) -> None:
    await team.put("x", "1")
    with pytest.raises(Conflict, match=r"the key b'x' is at revision") as conflict:
        await team.compare_and_set("x", "2", expected=None)
    assert conflict.value.current is not None
    assert conflict.value.current.key == b"x"


async def test_a_transaction_over_partitions_stays_in_the_namespace(
    team: AsyncClient, kv: AsyncClient
) -> None:
    keys = [f"account/{number}" for number in range(8)]
    assert len({(await team.partition_of(key)).group for key in keys}) > 1
    async with team.transaction() as t:
        for key in keys:
            t.put(key, "1")
            t.increment(key)
    async with team.transaction() as t:
        assert [item.value async for item in t.scan(prefix="account/")] == [b"2"] * len(keys)
        t.delete(keys[0])
    assert {item.key async for item in kv.scan()} == {f"team-a/{key}".encode() for key in keys[1:]}
    assert await team.partition_of("x") == await kv.partition_of("team-a/x")


async def test_recipe_in_a_namespace_equals_its_qualified_name(
    team: AsyncClient, neighbour: AsyncClient, kv: AsyncClient
) -> None:
    for name in ("nightly", "{user/7}/edit"):
        async with team.lock(name, owner="us"):
            assert not await kv.lock(f"team-a/{name}").try_acquire()
            assert await neighbour.lock(name).try_acquire()
            assert await kv.lock(name).try_acquire()
    await team.queue("mail").put("a letter")
    assert (await neighbour.queue("mail").size(), await kv.queue("team-a/mail").size()) == (0, 1)
    async with kv.queue("team-a/mail").take() as job:
        assert job.value == b"a letter"
    async with team.party("workers").join("one"):
        assert len(await kv.party("team-a/workers").members()) == 1
        assert await kv.party("workers").members() == ()


async def test_a_lease_shows_its_keys_in_the_namespace(
    team: AsyncClient, neighbour: AsyncClient
) -> None:
    async with team.lease() as lease:
        await team.put_many({"without": "a lease"})
        await team.put("x", "1", lease=lease)
        own, other = await team.lease_info(lease.id), await neighbour.lease_info(lease.id)
        assert own is not None
        assert other is not None
        assert (own.keys, other.keys) == ((b"x",), ())
    assert [item.key async for item in team.scan()] == [b"without"]


def test_blocking_client_and_cli_support_namespaces(
    cluster: Cluster, kvorum: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with Client(cluster.endpoints, namespace="team-a/web") as kv:
        kv.put("x", "1")
    assert kvorum("--namespace", "team-a", "get", "web/x") == "1\n"
    script = f"printf %s $KVORUM_NAMESPACE > {tmp_path}/env"
    kvorum("--namespace", "team-a", "lock", "nightly", "--", "sh", "-c", script)
    assert (tmp_path / "env").read_text() == "team-a"
    monkeypatch.setenv("KVORUM_NAMESPACE", "team-a/web")
    assert kvorum("get", "x") == "1\n"
    assert kvorum("get", "team-a/web/x", "--namespace", "") == "1\n"
    assert "begins or ends with a slash" in kvorum("get", "x", "--namespace", "a/", code=5)


async def test_listings_history_and_leader_jobs_stay_in_the_namespace(
    team: AsyncClient, neighbour: AsyncClient
) -> None:
    await team.typed(JSON).put("app/size", 1)
    await neighbour.put_many({"app/size": "2", "other/size": "3"})
    assert [entry.key async for entry in team.list_level()] == [b"app/"]
    (latest,) = await team.history("app/size", limit=1)
    assert (latest.key, latest.json()) == (b"app/size", 1)
    assert await team.run_as_leader("job", lambda _: neighbour.election("job").leader()) is None
