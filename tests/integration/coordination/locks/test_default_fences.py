"""Tests of default fences that need real nodes: levels, permissions, threads and old clients."""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress

import pytest

from kvorum import (
    Client,
    LockLost,
    PermissionDenied,
    unfenced,
)
from kvorum.limits import KvorumStorage
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import python_path, running_cluster
from tests.kit.guarded import guarded_cluster

PARTITIONS = pytest.mark.parametrize("partitions", ["1", "4"])
KEYS = [f"team/{number}" for number in range(8)]

OLD_CLIENT = """
import sys, kvorum
with kvorum.Client(sys.argv[1]) as kv:
    with kv.lock("l") as lock:
        fence = lock.fence
        for key in "abcdefgh":
            kv.put(key, "held", holding=lock)
            with kv.transaction(holding=lock) as t:
                t.put(key + "/", "held")
    for key in "abcdefgh":
        try:
            kv.put(key, "stale", holding=fence)
        except kvorum.LockLost:
            pass
"""


@PARTITIONS
async def test_write_without_permission_on_the_lock_names_the_remedies(tmp_path, partitions):
    async with (
        guarded_cluster(tmp_path, 1, options=("--partitions", partitions)) as cluster,
        cluster.client() as root,
        cluster.certified("team") as team,
    ):
        async with root.lock("private"):
            for key in KEYS:
                with pytest.raises(PermissionDenied, match=r"read its lock.*kvorum\.unfenced"):
                    await team.put(key, "1")
            with unfenced():
                await team.put("team/a", "1")
        async with root.lock("team/lock"):
            await team.put_many(dict.fromkeys(KEYS, "1"))


@PARTITIONS
async def test_blocking_block_fences_writes_but_not_rate_limits(tmp_path, partitions):
    seen = []

    def program(endpoints):
        storage = KvorumStorage(f"kvorum://{endpoints}")
        with Client(endpoints) as kv, storage.client, suppress(LockLost), kv.lock("l") as lock:
            kv.put_many(dict.fromkeys(KEYS, "held"))
            kv.break_lock("l", token=lock.token)
            with pytest.raises(LockLost, match="unfenced"), kv.transaction() as t:
                t.put(KEYS[0], "stale")
            for key in KEYS:
                with pytest.raises(LockLost, match="unfenced"):
                    storage.client.put(key, "stale")
            seen.append((storage.incr("hits", 60), {one.value for one in kv.scan(prefix="team/")}))

    options = ("--partitions", partitions)
    async with running_cluster(tmp_path, 1, options=options) as cluster:
        await asyncio.to_thread(program, cluster.endpoints)
    assert seen == [(1, {b"held"})]


async def test_fenced_writes_of_the_previous_client_work(tmp_path):
    modules = await asyncio.to_thread(installed, RELEASES[-1])
    options = ("--partitions", "4")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", OLD_CLIENT, cluster.endpoints],
            env=os.environ | {"PYTHONPATH": python_path(modules)},
            check=True,
        )
        assert [item.value async for item in kv.scan("a", "i")] == [b"held"] * 16
