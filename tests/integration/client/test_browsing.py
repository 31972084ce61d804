"""`list_level` and `history` on a real node with several partitions."""

import random
from collections.abc import Iterator

import pytest

from kvorum import AsyncClient, Client, InvalidRequest
from kvorum._kv.browsing import PAGE_ITEMS_MIN
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, reusable_cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("browsing")
    with reusable_cluster(directory, 1, options=["--partitions", "3"]) as cluster:
        yield cluster


def level_of(keys: set[bytes], prefix: bytes, delimiter: bytes) -> list[tuple[bytes, bool]]:
    parts = (key[len(prefix) :].partition(delimiter) for key in keys if key.startswith(prefix))
    return sorted({(prefix + name + found, bool(found)) for name, found, _ in parts})


@pytest.mark.parametrize("delimiter", [b"/", b"//", b"\xff", b"\x00"])
async def test_list_level_matches_a_model_and_resumes(kv: AsyncClient, delimiter: bytes) -> None:
    rng = random.Random(1)
    keys = {bytes(rng.choices(b"a/0\xff\x00", k=rng.randint(1, 6))) for _ in range(2000)}
    keys = {key for key in keys if key[0]}
    await kv.put_many({key: key for key in keys})
    for prefix in (b"", b"a", b"a/", b"\xff", b"missing"):
        entries = [entry async for entry in kv.list_level(prefix, delimiter)]
        assert [(one.key, one.is_prefix) for one in entries] == level_of(keys, prefix, delimiter)
        assert all(one.item is None or one.item.value == one.key for one in entries)
        resumed, after = [], None
        while page := [e async for e in kv.list_level(prefix, delimiter, after=after, limit=37)]:
            assert len(page) <= 37
            resumed += page
            after = page[-1].key
        assert resumed == entries


async def test_list_level_skips_large_subtrees(kv: AsyncClient, cluster: Cluster) -> None:
    await kv.put_many({f"{top}/{n}": "" for top in "ab" for n in range(100 * PAGE_ITEMS_MIN)})
    address = cluster.nodes[0].address
    before = (await kv.status(address)).answered
    assert [entry.key async for entry in kv.list_level()] == [b"a/", b"b/"]
    # Each partition serves two reads for the cut, one page per subtree, and an empty last page.
    assert (await kv.status(address)).answered - before <= 3 * (2 + 2 + 1)


def test_blocking_client_browses_its_namespace(cluster: Cluster) -> None:
    with Client(cluster.endpoints, namespace="team", timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.put_many({"name": "shop"} | {f"db/{n}": "" for n in range(200)})
        folder, name = kv.list_level(keys_only=True, max_staleness=0)
        assert (folder.key, folder.item, name.key, name.item.value) == (b"db/", None, b"name", b"")
        assert [(one.key, one.value) for one in kv.history("name")] == [(b"name", b"shop")]


async def test_list_level_rejects_invalid_arguments(kv: AsyncClient) -> None:
    with pytest.raises(InvalidRequest, match="delimiter is empty"):
        kv.list_level("a", "")
    with pytest.raises(InvalidRequest, match="does not start with the prefix"):
        kv.list_level("a/", after="b")


async def test_history_spans_deletes_and_ends_at_compaction(kv: AsyncClient) -> None:
    async def changes(limit: int = 0) -> list[tuple[str, bytes]]:
        return [(one.kind, one.value) for one in await kv.history("{h}", limit=limit)]

    assert await changes() == []
    await kv.put("{h}", "1")
    await kv.delete("{h}")
    await kv.put("{h}", "2")
    other = await kv.put("{h}other", "")
    assert await changes() == [("put", b"2"), ("delete", b""), ("put", b"1")]
    assert await changes(2) == [("put", b"2"), ("delete", b"")]
    await kv.compact(other.revision, group=(await kv.partition_of("{h}")).group)
    assert await changes() == [("put", b"2")]
    await kv.delete("{h}")
    assert await changes() == [("delete", b""), ("put", b"2")]
