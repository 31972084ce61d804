"""Read-write locks and semaphores on real nodes."""

import asyncio

import pytest

from kvorum import AsyncClient, Client, InvalidRequest, Locked, Participant
from kvorum._recipes.locks.read_write_lock import ReadWriteLock
from kvorum._recipes.locks.semaphore import PERMITS_MAX, Semaphore
from tests.kit.cluster import Cluster, Program, eventually

TTL = 1.5

READER = """
with kv.read_write_lock("catalog", ttl=1.5).read() as lock:
    print(lock.token, flush=True)
    threading.Event().wait()
"""

WORKER = """
with kv.semaphore("api", permits=2, ttl=1.5).permit() as permit:
    print(permit.token, flush=True)
    threading.Event().wait()
"""


async def wait_for_contenders(kv: AsyncClient, count: int) -> None:
    """Wait until `count` clients hold or wait for a lock. Each has one lease."""

    async def are_queued() -> bool:
        return len(await kv.leases()) == count

    await eventually(are_queued, f"{count} contenders are queued")


# --- Readers and writers ---


async def test_waiting_writer_precedes_later_readers(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        order: list[str] = []
        inside: set[str] = set()

        async def visit(client: AsyncClient, name: str) -> None:
            catalog = client.read_write_lock("fair")
            async with catalog.write() if name[0] == "w" else catalog.read():
                order.append(name)
                inside.add(name)
                assert name[0] == "r" or inside == {name}, "a writer has exclusive access"
                assert not any(one[0] == "w" for one in inside - {name})
                await client.get("anything")
                inside.remove(name)

        async with kv.read_write_lock("fair").read():
            tasks = []
            for count, name in enumerate(("w1", "r1", "r2", "w2", "r3"), 2):
                client = (kv, other)[count % 2]
                tasks.append(asyncio.create_task(visit(client, name)))
                await wait_for_contenders(kv, count)
            assert order == [], "readers wait for an earlier writer"
        await asyncio.gather(*tasks)
        assert (order[0], set(order[1:3]), order[3:]) == ("w1", {"r1", "r2"}, ["w2", "r3"])
        assert await kv.leases() == (), "no leases may remain"


@pytest.mark.slow
async def test_crashed_reader_blocks_writers_until_its_ttl_expires(
    cluster: Cluster, kv: AsyncClient
) -> None:
    catalog = kv.read_write_lock("catalog", ttl=TTL, timeout=0.2)
    assert isinstance(catalog, ReadWriteLock)
    with Program(cluster, READER) as reader:
        token = int(await reader.line())
        async with catalog.read() as lock:
            assert lock.token > token
        with pytest.raises(Locked, match="the write lock 'catalog' was held by others"):
            await catalog.write().acquire()
        reader.kill()
        async with kv.read_write_lock("catalog", ttl=TTL).write() as writer:
            assert writer.token > token


# --- Semaphores ---


async def test_semaphore_limits_holders_and_is_fair(cluster: Cluster) -> None:
    clients = [cluster.client() for _ in range(4)]
    inside = 0
    holders_max = 0
    tokens: list[int] = []

    async def call(client: AsyncClient) -> None:
        nonlocal inside, holders_max
        async with client.semaphore("calls", permits=3).permit() as permit:
            inside += 1
            holders_max = max(holders_max, inside)
            tokens.append(permit.token)
            await client.get("anything")
            inside -= 1

    await asyncio.gather(*(call(client) for client in clients * 15))
    assert holders_max == 3
    # A client that is slow to notice its permit can enter arbitrarily late, but none enters early.
    early = [sorted(tokens).index(token) - position for position, token in enumerate(tokens)]
    assert max(early) < 3, "a client may overtake only the holders of the other permits"
    assert await clients[0].leases() == (), "no leases may remain"
    for client in clients:
        await client.close()


@pytest.mark.slow
async def test_permit_of_a_crashed_process_is_released(cluster: Cluster, kv: AsyncClient) -> None:
    api = kv.semaphore("api", permits=2, ttl=TTL)
    assert isinstance(api, Semaphore)
    with Program(cluster, WORKER) as one, Program(cluster, WORKER) as other:
        tokens = [int(await one.line()), int(await other.line())]
        assert not await api.permit().try_acquire()
        one.kill()
        async with api.permit() as permit:
            assert permit.token > max(tokens)
            assert not await api.permit().try_acquire()


def test_each_semaphore_object_applies_its_own_permit_count(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        small, large = kv.semaphore("size", permits=1), kv.semaphore("size", permits=2)
        with small.permit():
            assert not small.permit().try_acquire()
            with large.permit():
                assert not large.permit().try_acquire()
        for permits in (0, PERMITS_MAX + 1):
            with pytest.raises(InvalidRequest, match="permits"):
                kv.semaphore("size", permits=permits)
        with kv.semaphore("size", permits=PERMITS_MAX).permit():
            assert small.permit().try_acquire() is False


async def test_holder_returns_the_earliest_contender(kv: AsyncClient) -> None:
    reading = kv.read_write_lock("held", owner="a reader").read()
    writing = kv.read_write_lock("held", owner="a writer").write()
    async with reading:
        waiting = asyncio.create_task(writing.acquire())
        await wait_for_contenders(kv, 2)
        expected = Participant(b"a reader", reading.token)
        assert await reading.holder() == await writing.holder() == expected
    await waiting
    assert await reading.holder() == Participant(b"a writer", writing.token)
    await writing.release()
    assert await reading.holder() is None
