"""Locks on real nodes: mutual exclusion and FIFO order, also after crashes."""

import asyncio
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvorum import (
    AsyncClient,
    Client,
    DeadlineExceeded,
    InvalidRequest,
    Locked,
    LockLost,
    Participant,
    Unavailable,
)
from kvorum._kv.leases import lease_keeper
from kvorum._recipes.locks.lock import BlockingLock, Lock
from kvorum._recipes.locks.wait_queue import WaitQueue
from kvorum._recipes.recipe import recipe_prefix
from kvorum_proto.runtime.clock import boot_time
from tests.kit.cluster import LONG_TTL, UNREACHABLE, Cluster, eventually, running_cluster

TTL = 1.5

HOLDER = """
import sys, threading
from kvorum import Client
kv = Client(sys.argv[1])
with kv.lock("nightly", ttl=1.5) as lock:
    print(lock.token, flush=True)
    threading.Event().wait()
"""


async def test_lock_is_exclusive_and_granted_in_request_order(cluster: Cluster) -> None:
    clients = [cluster.client() for _ in range(4)]
    order: list[int] = []
    tokens: list[int] = []
    holders = 0

    async def work(number: int) -> None:
        nonlocal holders
        lock = clients[number % len(clients)].lock("fair", ttl=30)
        async with lock:
            holders += 1
            assert holders == 1
            order.append(number)
            tokens.append(lock.token)
            await clients[number % len(clients)].get("anything")
            holders -= 1

    first = clients[0].lock("fair", ttl=30, owner="the first")
    assert first.remaining == 0
    assert await first.holder() is None
    token = await first.acquire()
    assert await clients[1].lock("fair").holder() == Participant(b"the first", token)
    assert 0 < first.remaining <= 30
    tasks = []
    for number in range(12):
        tasks.append(asyncio.create_task(work(number)))
        await wait_for_contenders(clients[0], number + 2)
    await first.release()
    await asyncio.gather(*tasks)
    assert order == list(range(12))
    assert tokens == sorted(set(tokens))
    assert await clients[0].leases() == (), "no leases may remain"
    for client in clients:
        await client.close()


async def test_lock_on_an_unreachable_cluster_raises_unavailable() -> None:
    async with AsyncClient(UNREACHABLE, timeout=0.2) as kv:
        with pytest.raises(Unavailable):
            await kv.lock("nightly", timeout=0.1).acquire()


async def wait_for_contenders(kv: AsyncClient, count: int) -> None:
    """Wait until `count` clients hold or wait for a lock. Each has one lease."""

    async def are_queued() -> bool:
        return len(await kv.leases()) == count

    await eventually(are_queued, f"{count} contenders are queued")


async def test_the_lock_of_a_dead_process_is_free_after_its_ttl(
    cluster: Cluster, kv: AsyncClient
) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, cluster.endpoints], stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None
        token = int(await asyncio.to_thread(holder.stdout.readline))
        lock = kv.lock("nightly", ttl=TTL, timeout=0.3)
        assert not await lock.try_acquire()
        with pytest.raises(Locked, match=r"'nightly' was held by others for 0\.3 s"):
            await lock.acquire()
    finally:
        holder.kill()
        holder.communicate()
    async with kv.lock("nightly", ttl=TTL) as mine:
        assert mine.token > token


async def test_lock_survives_leader_failover(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        async with kv.lock("nightly", ttl=LONG_TTL) as lock:
            token = lock.token
            waiter = asyncio.create_task(kv.lock("nightly", ttl=LONG_TTL).acquire())
            (await cluster.leader()).kill()
            await kv.put("written", "by the holder")
            assert lock.held
            assert not waiter.done()
        assert await waiter > token


async def test_cancel_on_loss_interrupts_the_block(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster, cluster.client() as kv:
        lock = kv.lock("nightly", ttl=TTL, cancel_on_loss=True)

        async def body() -> None:
            async with lock:
                cluster.nodes[0].signal(signal.SIGSTOP)
                await asyncio.Event().wait()

        with pytest.raises(LockLost, match="'nightly' was lost: it could not be renewed"):
            await body()
        assert not lock.held
        cluster.nodes[0].signal(signal.SIGCONT)
        async with lock:
            assert not lock.lost.is_set()


async def test_reentrant_locks_belong_to_a_task(kv: AsyncClient) -> None:
    lock = kv.lock("again", reentrant=True)
    async with lock:
        async with lock:
            assert lock.held
        assert lock.held, "the inner block must not release the lock"
        assert not await asyncio.create_task(lock.try_acquire())
    assert not lock.held
    with pytest.raises(InvalidRequest, match="is not held"):
        await lock.release()
    assert await kv.leases() == (), "no leases may remain"


async def test_reentrant_lock_can_be_reentered_through_another_object(kv: AsyncClient) -> None:
    async with asyncio.timeout(10 * TTL):

        def lock() -> Lock:
            return kv.lock("again", reentrant=True, timeout=0)

        async with lock() as outer, lock() as inner:
            assert inner.token == outer.token
            with pytest.raises(Locked):
                await asyncio.create_task(lock().acquire())
            assert await outer.acquire() == inner.token
            await outer.release()
        assert (outer.held, inner.held) == (False, False)
        assert await kv.leases() == (), "no leases may remain"


async def test_zero_timeout_succeeds_only_without_waiting(kv: AsyncClient) -> None:
    async with kv.lock("impatient", timeout=0):
        with pytest.raises(Locked, match="held by others for 0 s"):
            await kv.lock("impatient", timeout=0).acquire()
    async with kv.lock("impatient", timeout=0) as lock:
        assert lock.held
    await kv.barrier("open").wait(timeout=0)
    await kv.queue("impatient").put("a job")
    async with kv.queue("impatient").take(timeout=0) as job:
        assert job.value == b"a job"
    with pytest.raises(DeadlineExceeded):
        await kv.queue("impatient").take(timeout=0).__aenter__()
    async with kv.double_barrier("alone", parties=1, timeout=0):
        pass


async def test_try_acquire_does_not_wait_behind_another_task(kv: AsyncClient) -> None:
    lock = kv.lock("shared by tasks")
    await lock.acquire()
    waiting = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0)
    await lock.release()
    async with asyncio.timeout(5 * TTL):
        assert not await lock.try_acquire()
    await waiting
    await lock.release()


def test_signal_handler_cannot_acquire_a_lock_that_its_thread_awaits(cluster: Cluster) -> None:
    """The handler would deadlock, waiting behind the thread that it interrupted."""
    losses: list[str] = []
    with Client(cluster.endpoints) as kv, Client(cluster.endpoints) as other:

        def handler(*_: object) -> None:
            with pytest.raises(InvalidRequest) as refused:
                kv.lock("behind itself").acquire()
            losses.append(str(refused.value))
            raise TimeoutError

        def alarm() -> None:
            while not kv._original._recipes.waiting:
                threading.Event().wait(0.001)
            signal.pthread_kill(main, signal.SIGUSR1)

        main = threading.get_ident()
        before = signal.signal(signal.SIGUSR1, handler)
        thread = threading.Thread(target=alarm)
        try:
            with other.lock("behind itself"):
                thread.start()
                with pytest.raises(TimeoutError):
                    kv.lock("behind itself").acquire()
            thread.join()
            assert kv.lock("behind itself").try_acquire(), "no waiter may remain in the queue"
        finally:
            signal.signal(signal.SIGUSR1, before)
    assert losses == [
        "this thread is already waiting for the lock 'behind itself'; it cannot acquire it twice "
        "concurrently"
    ]


async def test_lost_lock_cannot_be_reentered(kv: AsyncClient) -> None:
    """Otherwise the holder would deadlock."""

    async with asyncio.timeout(10 * TTL):
        lock = kv.lock("gone", ttl=TTL, reentrant=True)
        await lock.acquire()
        (lease,) = await kv.leases()
        await kv.revoke_lease(lease.id)
        await lock.lost.wait()
        with pytest.raises(LockLost, match="release it first"):
            await lock.acquire()
        await lock.release()
        async with lock:
            assert lock.held


@pytest.mark.slow
async def test_leases_beyond_one_batch_are_all_renewed(
    kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uncontended locks are renewed in batches, and no batch may be skipped."""

    monkeypatch.setattr(lease_keeper, "LEASES_PER_COMMAND", 20)
    locks = [kv.lock(f"many/{number}", ttl=4 * TTL) for number in range(50)]
    await asyncio.gather(*(lock.acquire() for lock in locks))

    def ends() -> list[float]:
        return [boot_time() + lock.remaining for lock in locks]

    before = ends()

    async def are_renewed() -> bool:
        return all(now > old + TTL / 2 for now, old in zip(ends(), before, strict=True))

    await eventually(are_renewed, "every lock is renewed")
    assert len(await kv.leases()) == len(locks)


def test_lock_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv, kv.lock("thread", reentrant=True) as lock:
        assert isinstance(lock, BlockingLock)
        with lock:
            assert lock.token > 0
        assert not kv.lock("thread").try_acquire()


async def test_cancelled_waiter_leaves_the_queue(kv: AsyncClient) -> None:
    async with kv.lock("left"):
        waiters = [asyncio.create_task(kv.lock("left").acquire()) for _ in range(3)]
        await wait_for_contenders(kv, 4)
        waiters[0].cancel()
        waiters[1].cancel()
        await asyncio.wait(waiters[:2])
        await wait_for_contenders(kv, 2)
        prefix = recipe_prefix("lock", "left")
        assert await WaitQueue(kv._recipes, prefix, [prefix]).first(ttl_ms=9000) is None
    assert await waiters[2] > 0
