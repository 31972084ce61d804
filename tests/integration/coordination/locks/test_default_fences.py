"""Tests of default fences that need real nodes: levels, permissions, threads and old clients."""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress

import pytest

from kvorum import (
    Client,
    InvalidRequest,
    LockLost,
    PermissionDenied,
    Unavailable,
    UnknownOutcome,
    unfenced,
)
from kvorum._core.results import PUT
from kvorum._kv.fencing import fencing_of
from kvorum.limits import KvorumStorage
from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FENCES_LEVEL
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
async def test_only_fenced_writes_need_the_level(tmp_path, partitions):
    options = ("--partitions", partitions, "--initial-level", str(FENCES_LEVEL - 1))
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        for key in KEYS:
            assert await kv.counter(key, mode="pessimistic").add(2) == 2

        async def transact():
            async with kv.transaction() as t:
                t.put("k", "1")

        async with kv.lock("l") as lock, cluster.client() as operator:
            for write in (kv.put("k", "1"), kv.put_many({"k": "1"}), transact()):
                with pytest.raises(InvalidRequest, match=r"'kvorum cluster level 9'.*unfenced"):
                    await write
            # The node also rejects the fences of a client that does not check the level.
            caller = kv._caller
            (fences,) = fencing_of(lock).by_group(caller, caller.dispatcher.table).values()
            key = lock.fence._key
            put = wire.Submission(fences=fences, put=wire.Put(key=key, ignore_lease=True))
            # The client retries until its timeout, which can expire while an attempt is in flight.
            with pytest.raises((Unavailable, UnknownOutcome), match="requires feature level 9"):
                await caller.command_on(key, wire.CommandBatch(submissions=[put]), PUT, 1)
            assert await kv.get("k") is None
            await operator.raise_level(FENCES_LEVEL)
            await kv.put("k", "1")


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
