"""Clients and nodes that are too old get an error that names the remedy."""

import asyncio
import io
import os
import subprocess

import pytest

from kvorum import AsyncClient, Unavailable
from kvorum_proto.levels import OLDEST_LEVEL
from tests.integration.support.released import RELEASES, installed, raise_level
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    eventually,
    python_path,
    running_cluster,
)
from tests.kit.shell import KVORUM


async def test_cluster_below_the_oldest_level_serves_only_what_an_upgrade_needs(tmp_path):
    cluster = Cluster(tmp_path, 1, options=("--initial-level", str(OLDEST_LEVEL - 1)))
    cluster.nodes[0].modules = await asyncio.to_thread(installed, RELEASES[-1])
    try:
        cluster.start()
        await cluster.ready()
        async with AsyncClient(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
            remedy = f"upgrade all nodes, then run 'kvorum cluster level {OLDEST_LEVEL}'"
            with pytest.raises(Unavailable, match=remedy):
                await kv.put("key", "value")
            with pytest.raises(Unavailable, match=remedy):
                await kv.history(prefix="k")
            with pytest.raises(Unavailable, match=remedy):
                await kv.backup(io.BytesIO(), final=True)
            with pytest.raises(Unavailable, match=remedy):
                await kv.resume_writes()
            assert await kv.get("key") is None
            assert set((await kv.get_many(map(str, range(100)))).values()) == {None}
            assert len((await kv.cluster_status()).nodes) == 1
            assert (await kv.backup(io.BytesIO())).items == 1

            await raise_level(cluster, OLDEST_LEVEL)

            async def can_write():
                try:
                    return await kv.put("key", "value")
                except Unavailable:
                    return False

            await eventually(can_write, "the running client has learned the new level")
    finally:
        cluster.end()


async def test_backup_by_a_client_that_cannot_confirm_it_is_rejected(tmp_path):
    modules = await asyncio.to_thread(installed, RELEASES[1])
    file = tmp_path / "backup.kvb"
    async with running_cluster(tmp_path, 1) as cluster:
        done = await asyncio.to_thread(
            subprocess.run,
            [*KVORUM, "--endpoints", cluster.endpoints, "backup", "save", str(file)],
            env=os.environ | {"PYTHONPATH": python_path(modules)},
            capture_output=True,
            text=True,
        )
    assert done.returncode != 0
    assert "this client is too old to save a backup; upgrade it" in done.stderr
    assert not file.exists()
