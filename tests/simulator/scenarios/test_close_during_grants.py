"""Close the client while it acquires a lock or a lease."""

import asyncio

import pytest

from kvorum import ClientClosed
from tests.simulator.scenarios.process_cluster import run_client


@pytest.mark.parametrize("recipe", [lambda kv: kv.lock("late"), lambda kv: kv.lease()])
def test_grant_that_arrives_during_close_raises_client_closed(recipe):
    async def program(kv):
        other = kv.lock("other")  # `close` waits for the release of this lock
        await other.acquire()
        closing = asyncio.create_task(kv.close())
        with pytest.raises(ClientClosed):
            await recipe(kv).__aenter__()
        await closing

    run_client(program, partitions=1)


def test_first_lease_of_a_closed_client_raises_client_closed():
    async def program(kv):
        await kv.get("key")
        await kv.close()
        with pytest.raises(ClientClosed):
            await kv.lease().__aenter__()

    run_client(program)
