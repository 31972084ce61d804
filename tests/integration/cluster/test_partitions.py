"""Client behavior on a partitioned cluster in which no node holds every partition."""

import asyncio
import json
import re
from collections.abc import Iterator

import pytest

from kvorum import AsyncClient, Get, InvalidRequest, Put
from tests.kit.cluster import Cluster, eventually, reusable_cluster
from tests.kit.shell import Shell

PARTITIONS = 8
KEYS = [f"spread/{number:03}" for number in range(100)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ["--partitions", str(PARTITIONS)]
    directory = tmp_path_factory.mktemp("partitions")
    with reusable_cluster(directory, 4, options=options) as cluster:
        yield cluster


@pytest.fixture
def kvorum(cluster: Cluster, capsysbinary: pytest.CaptureFixture[bytes]) -> Shell:
    return Shell(cluster.endpoints, capsysbinary)


def test_cli_watch_resumes_where_its_command_failed(kvorum: Shell) -> None:
    keys = [f"resumed/{number}" for number in range(12)]
    for key in keys:
        kvorum("put", key, "x")
    until = f'test "$KVORUM_EVENT_KEY" != {keys[5]}'

    def fail(position: str) -> tuple[str, str]:
        watch = ("watch", "--prefix", "resumed/", "--from", position, "--exec", until)
        reason, hint = kvorum(*watch, code=1).split(" --from ")
        return reason, hint[1 : hint.index("}") + 1]

    message, position = fail("1")
    assert len(json.loads(position)) == PARTITIONS
    assert fail(position)[0] == message


async def test_ranges_are_merged_from_all_partitions(kv: AsyncClient) -> None:
    await kv.put_many(dict.fromkeys(KEYS, "here"))
    groups = {(await kv.partition_of(key)).group for key in KEYS}
    assert groups == set(range(1, PARTITIONS + 1))
    found = [item.key.decode() async for item in kv.scan(prefix="spread/", page_size=7)]
    assert found == KEYS
    last = kv.scan(prefix="spread/", reverse=True, limit=3)
    assert [item.key.decode() async for item in last] == KEYS[:-4:-1]
    assert await kv.count(prefix="spread/") == len(KEYS)
    with pytest.raises(InvalidRequest, match="revisions differ"):
        [item async for item in kv.scan(prefix="spread/", revision=2)]
    gone = await kv.delete_range(prefix="spread/", previous=True)
    assert [item.key.decode() for item in gone.previous] == KEYS
    assert (gone.deleted, gone.revision) == (len(KEYS), 0)


async def test_a_tag_keeps_keys_together(kv: AsyncClient) -> None:
    await kv.txn(then=[Put("cart/{42}/apples", "3"), Put("order/{42}", "open")])
    both = await kv.txn(then=[Get("cart/{42}/apples"), Get("order/{42}")])
    assert [item is not None for item in both.results] == [True, True]
    with pytest.raises(InvalidRequest, match="one partition"):
        await kv.txn(then=[Put(key, "x") for key in KEYS])


async def test_client_with_one_endpoint_survives_node_crashes(cluster: Cluster) -> None:
    async with AsyncClient(cluster.nodes[0].address, timeout=30) as kv:
        status = await kv.cluster_status()
        assert len(status.nodes) == len(cluster.nodes), "one endpoint reveals all nodes"
        for victim in (cluster.nodes[0], cluster.nodes[3]):
            written = await kv.put_many(dict.fromkeys(KEYS, victim.name))
            victim.kill()
            items = await kv.get_many(KEYS)
            assert {item.mod_revision for item in items.values() if item} == {
                result.revision for result in written.values()
            }
            victim.start()


def test_cli_shows_and_compacts_the_partition_of_a_key(cluster: Cluster, kvorum: Shell) -> None:
    assert kvorum("ring").startswith(f"{PARTITIONS} partitions with 3 replicas each")
    answer = kvorum.json("ring", "user/42")

    async def names_the_leader() -> bool:
        shown = await asyncio.to_thread(kvorum, "ring", "user/42")
        return bool(re.match(rf"partition {answer['group']}, leader n\d", shown))

    asyncio.run(eventually(names_the_leader, "the ring shows the partition's leader"))
    assert len(kvorum("status").splitlines()) > PARTITIONS
    kvorum("put", "user/42", "Ada")
    kvorum("put", "user/42", "Grace")
    group = str(answer["group"])
    assert kvorum("compact", "--keep", "1", "--group", group).startswith("compacted: revision ")
    assert "was compacted" in kvorum("get", "user/42", "--at", "1", code=5)
    error = kvorum("compact", "9", code=2)
    assert "REVISION applies to one partition" in error
    assert "select one with --group" in error
    assert kvorum("compact", "--keep", "1").startswith("compacted ")
    assert kvorum("compact", "--keep", "1").startswith("nothing to compact")
