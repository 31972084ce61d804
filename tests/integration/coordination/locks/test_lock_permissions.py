"""Waiting for a lock in a cluster with auth enabled."""

import asyncio

import pytest

from kvorum import PermissionDenied
from tests.kit.cluster import eventually
from tests.kit.guarded import guarded_cluster


async def test_waiter_that_loses_its_permission_fails_and_leaves_the_queue(tmp_path):
    async def has_keys(count):
        return len(await root.locks("team/lock")) == count

    async with (
        guarded_cluster(tmp_path, 1) as cluster,
        cluster.certified("root") as root,
        cluster.certified("team") as team,
        root.lock("team/lock"),
    ):
        acquiring = asyncio.create_task(team.lock("team/lock").acquire())
        await eventually(lambda: has_keys(2), "the client waits")
        await root.revoke("team", prefix="team/", read=True)
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(acquiring, 10)
        await eventually(lambda: has_keys(1), "only the holder remains")
