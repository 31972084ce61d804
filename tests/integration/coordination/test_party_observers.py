"""How an iteration over `Party.observe` ends."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import Client, ClientClosed


@pytest.mark.parametrize("closes_client", [True, False])
def test_observer_ends_when_another_thread_closes_it(cluster, closes_client):
    with ThreadPoolExecutor(1) as pool, Client(cluster.endpoints, timeout=30) as kv:
        party = kv.party("workers")
        observed = party.observe()
        assert next(observed) == ()
        rest = pool.submit(list, observed)
        with pytest.raises(TimeoutError):
            rest.result(0.1)
        (kv if closes_client else observed).close()
        assert rest.result(30) == []
    with pytest.raises(ClientClosed):
        list(party.observe())


async def test_async_observer_ends_when_its_client_closes(kv):
    party = kv.party("workers")
    observed = party.observe()
    assert await anext(observed) == ()
    waiting = asyncio.ensure_future(anext(observed, "ended"))
    await asyncio.sleep(0.05)
    await kv.close()
    assert await waiting == "ended"
    with pytest.raises(ClientClosed):
        await anext(party.observe())
