"""Tests of the classes from which the client library builds locks and elections.

A ``Contender`` is a client's entry in a wait queue. A ``RangeState`` is an in-memory copy of a key
range. Wait timeouts are tested here too.
"""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing

import pytest

from kvorum import AsyncClient, DeadlineExceeded, Locked
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import contend, participant
from kvorum._recipes.range_state import read_state, watch_states
from kvorum._recipes.recipe import recipe_prefix
from kvorum._recipes.wait_timeout import WaitTimer
from tests.kit.cluster import Cluster, reusable_cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a single node, so that no lagging replica can serve compacted history."""
    with reusable_cluster(tmp_path_factory.mktemp("cluster"), count=1) as cluster:
        yield cluster


@pytest.fixture
def client(kv: AsyncClient) -> RecipeClient:
    """Return the client interface that recipes use."""
    return kv._recipes


async def test_mirror_shows_every_contender_change(client: RecipeClient) -> None:
    prefix = recipe_prefix("test", "state")
    async with aclosing(watch_states(client, prefix)) as states:
        assert await anext(states) == {}
        first = await contend(client.leases, prefix, ttl_ms=9000, value=b"one")
        second = await contend(client.leases, prefix, ttl_ms=9000, value=b"two")
        assert second.token > first.token
        assert await anext(states) == {first.key: b"one"}
        state = await anext(states)
        assert state == {first.key: b"one", second.key: b"two"}
        assert state.revision == second.token
        assert participant(second.key, b"two").token == second.token
        assert await read_state(client, prefix, limit=1) == {first.key: b"one"}
        await first.leave()
        assert await anext(states) == {second.key: b"two"}
    await second.leave()


async def test_mirror_reloads_after_compaction(kv: AsyncClient, client: RecipeClient) -> None:
    prefix = recipe_prefix("test", "compacted")
    async with aclosing(watch_states(client, prefix)) as states:
        assert await anext(states) == {}
        gone = await contend(client.leases, prefix, ttl_ms=9000)
        await gone.leave()
        remaining = await contend(client.leases, prefix, ttl_ms=9000)
        await kv.compact(remaining.token)
        assert await anext(states) == {remaining.key: b""}
    await remaining.leave()
    assert remaining.is_held is False


def test_wait_timeout_raises_the_given_error_with_the_duration() -> None:
    async def wait(timeout: float | None, error: BaseException | None = None) -> None:
        async with WaitTimer(timeout, Locked, "the door was locked") as timer:
            await asyncio.sleep(0.01)  # not waiting for another client yet
            timer.begin()
            if error is not None:
                raise error
            await asyncio.Event().wait()

    for timeout in (0, 0.01):
        with pytest.raises(
            Locked, match=rf"^the wait timed out: the door was locked for {timeout} s; try again"
        ):
            asyncio.run(wait(timeout))
    with pytest.raises(DeadlineExceeded, match="its own"):
        asyncio.run(wait(None, DeadlineExceeded("its own")))
    with pytest.raises(ValueError, match="its own"):
        asyncio.run(wait(30, ValueError("its own")))
