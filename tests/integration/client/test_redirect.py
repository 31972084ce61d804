"""The redirect and the rollback behind the pytest setting ``kvorum_redirect``."""

import asyncio

import pytest

from kvorum import AsyncClient, Client
from kvorum.testing import Cluster
from kvorum.testing._redirect import redirect_clients
from kvorum.testing._rollback import DELETES_PER_TXN, rolled_back
from tests.kit.cluster import UNREACHABLE


@pytest.fixture(scope="module")
def node():
    with Cluster(nodes=1) as cluster:
        yield cluster


def test_redirect_ignores_security_settings_of_an_existing_client(node, monkeypatch):
    monkeypatch.setenv("KVORUM_ENDPOINTS", UNREACHABLE)
    monkeypatch.setenv("KVORUM_TOKEN", "of the real cluster")
    with Client(tls=True, cluster_id="ab", timeout=30) as kv:
        with redirect_clients(node.endpoints):
            assert kv.get("absent") is None
        assert kv.endpoints() == (UNREACHABLE,)


def test_rollback_restores_keys_and_recipes(node):
    with node.client(timeout=30) as kv:
        jobs, lease = kv.queue("jobs"), kv.grant_lease(600)
        jobs.put("earlier")
        kv.put("leased", "1", lease=lease)
        kv.put("expiring", "1", ttl=600)
        with kv.lock("of a fixture") as lock:
            with rolled_back(kv):
                jobs.put("later")
                kv.delete("leased")
                kv.increment("expiring")
                kv.put_many({f"new/{number}": "" for number in range(2 * DELETES_PER_TXN + 1)})
            assert lock.locked()
        assert {item.key: item.text for item in kv.scan()} == {b"expiring": "1", b"leased": "1"}
        assert (jobs.size(), kv.get("leased").lease) == (1, lease)


def test_leases_are_renewed_after_a_redirect_in_a_later_event_loop(node, monkeypatch):
    monkeypatch.setenv("KVORUM_ENDPOINTS", UNREACHABLE)
    kv = AsyncClient(timeout=30)

    async def hold(until_renewed):
        async with kv.lock("renewed", ttl=6) as lock:
            before = lock.remaining
            while until_renewed and 0 < (remaining := lock.remaining) <= before:
                before = remaining
                await asyncio.sleep(0.05)
            assert lock.held

    for until_renewed in (False, True):
        with redirect_clients(node.endpoints):
            asyncio.run(hold(until_renewed))
    asyncio.run(kv.close())
