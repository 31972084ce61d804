"""The dashboard's search for the expiry of an old version."""

import asyncio

import pytest

from kvorum._kv.ranges.timeline import Timeline
from kvorum_server.api.dashboard.expiry import DETACHED, FIRST_STEP, expiry_of
from tests.simulator.scenarios.process_cluster import run_client

HEARTBEATS = 1000


@pytest.mark.parametrize("kept_writes", [0, FIRST_STEP - 1, FIRST_STEP, FIRST_STEP + 1])
def test_expiry_is_found_without_reading_the_whole_later_history(monkeypatch, kept_writes):
    changes, read = Timeline.changes, []

    async def counted_changes(*arguments, **options):
        async for change in changes(*arguments, **options):
            read.append(change)
            yield change

    async def program(kv):
        await kv.put("beat", "old", ttl=600)
        version = await kv.get("beat")
        for _ in range(kept_writes):
            await kv.update("beat", lambda old: old + b"!")
        await asyncio.gather(*(kv.put("beat", "new", ttl=7200) for _ in range(HEARTBEATS)))
        expiry = await expiry_of(kv, version, 10)
        assert 590 < expiry.remaining_seconds < 600
        assert (expiry.ttl_seconds, expiry.is_current) == (600, False)

    monkeypatch.setattr(Timeline, "changes", counted_changes)
    run_client(program, partitions=1)
    assert len(read) < HEARTBEATS / 2


def test_granted_lease_that_the_key_has_left_is_not_restored():
    async def program(kv):
        async with kv.lease() as lease:
            await kv.put("service", "old", lease=lease)
            version = await kv.get("service")
            await kv.put("service", "new", ttl=600)
            await kv.put("service", "newer", ttl=600)
            assert (await expiry_of(kv, version, 10)).obstacle == DETACHED

    run_client(program, partitions=1)
