"""The remaining TTL of a key, on a real node with several partitions."""

import pytest

from kvorum import AsyncClient, Client, DeadlineExceeded, KeyNotFound
from kvorum._core.results import LEASE
from kvorum.testing import Cluster


@pytest.fixture(scope="module")
def endpoints():
    with Cluster(nodes=1, partitions=4) as cluster:
        yield cluster.endpoints


@pytest.fixture
async def kv(endpoints):
    async with AsyncClient(endpoints, timeout=30) as kv:
        yield kv


def before_lease_queries(kv, monkeypatch, action):
    """Run `action` after `kv` has read a key, and before it reads the key's lease."""
    query = type(kv._caller).query

    async def delayed(self, route, message, decoder, timeout):
        if decoder is LEASE:
            await action()
        return await query(self, route, message, decoder, timeout)

    monkeypatch.setattr(type(kv._caller), "query", delayed)


@pytest.mark.parametrize("namespace", [False, "shop"])
def test_ttl_is_that_of_the_key_or_its_lease(endpoints, namespace):
    with Client(endpoints, timeout=30, namespace=namespace) as kv, kv.lease(ttl=900) as managed:
        granted = kv.grant_lease(ttl=500)
        for number in range(1, 9):  # the private leases of different partitions can have equal ids
            kv.put(f"own/{number}", "", ttl=1000 * number)
            kv.put(f"granted/{number}", "", lease=granted)
        for number in range(1, 9):
            assert 0 <= 1000 * number - kv.ttl(f"own/{number}") < 100
            assert 400 < kv.ttl(f"granted/{number}") <= 500
        kv.put("managed", "", lease=managed)
        assert 800 < kv.ttl("managed") <= 900
        kv.put("permanent", "")
        assert kv.ttl("permanent") is None
        with pytest.raises(KeyNotFound, match="absent"):
            kv.ttl("absent")


async def test_ttl_decreases_without_writes(kv):
    await kv.put("a", "", ttl=3600)
    while await kv.ttl("a") > 3599.9:
        pass


@pytest.mark.parametrize("is_granted", [False, True])
@pytest.mark.parametrize("change", ["new ttl", "permanent", "deleted"])
async def test_ttl_of_key_that_changes_during_the_call_is_current(
    kv, monkeypatch, is_granted, change
):
    async def rewrite():
        monkeypatch.undo()
        if change == "deleted":
            await kv.delete("a")
        else:
            await kv.put("a", "", ttl=5000 if change == "new ttl" else None)

    await kv.put("a", "", **({"lease": await kv.grant_lease(100)} if is_granted else {"ttl": 100}))
    before_lease_queries(kv, monkeypatch, rewrite)
    if change == "deleted":
        with pytest.raises(KeyNotFound):
            await kv.ttl("a")
    else:
        assert await kv.ttl("a") == (pytest.approx(5000, abs=100) if change == "new ttl" else None)


async def test_ttl_of_key_that_always_changes_meets_its_deadline(kv, monkeypatch):
    await kv.put("a", "", ttl=100)
    before_lease_queries(kv, monkeypatch, lambda: kv.put("a", "", ttl=100))
    with pytest.raises(DeadlineExceeded):
        await kv.ttl("a", timeout=0.3)


async def test_watch_reports_which_deletes_are_expiries(kv):
    async with kv.watch("k") as live:
        start = (await kv.put("k", "deleted", ttl=600)).revision
        await kv.delete("k")
        async with kv.lease() as lease:
            await kv.put("k", "revoked", lease=lease)
        await kv.put("k", "expires", ttl=1)
        expected = [False] * 5 + [True]
        assert [(await live.next(30)).expired for _ in expected] == expected
    async with kv.watch("k", from_revision=start) as replayed:
        assert [(await replayed.next(30)).expired for _ in expected] == expected
