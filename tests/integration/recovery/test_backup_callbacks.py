"""The callbacks of `backup`, which the blocking client turns into coroutine functions."""

import io

import pytest

from kvorum import Client
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, reusable_cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with reusable_cluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster


def test_blocking_backup_calls_progress_and_store(cluster, tmp_path):
    path = tmp_path / "backup"
    counts = []
    sizes = []
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.put("k", "")
        summary = kv.backup(
            path,
            progress=lambda items, _size_bytes: counts.append(items),
            store=lambda: sizes.append(path.stat().st_size),
        )
    assert (counts, sizes) == ([1], [summary.size_bytes])


async def test_backup_raises_the_error_of_an_async_store(kv):
    async def upload():
        raise OSError("the upload failed")

    with pytest.raises(OSError, match="the upload failed"):
        await kv.backup(io.BytesIO(), store=upload)
