"""Leases on real nodes: they survive failover, and expire after a crash or disconnection."""

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import Awaitable
from pathlib import Path

import pytest

from kvorum import (
    AsyncClient,
    Client,
    InvalidRequest,
    Item,
    LeaseExists,
    LeaseLost,
    LeaseNotFound,
    LockLost,
    Put,
    TransactionAborted,
)
from kvorum._io.environment import Environment
from kvorum._kv.lease_commands import KEYS_PER_PAGE
from kvorum._kv.leases.lease import BlockingLease
from kvorum._kv.leases.lease_keeper import SHOWN_LEASE_BITS
from kvorum._transactions.global_read_lock import global_read_lock
from kvorum_proto.runtime.clock import boot_time
from tests.kit.cluster import (
    LONG_TTL,
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    eventually,
    running_cluster,
)

RENEWED_TTL = 20
"""Long enough to outlast a stalled machine, and short enough to wait for a renewal."""
TTL = 1.5

HOLDER = """
import sys, threading
from kvorum import Client
kv = Client(sys.argv[1])
with kv.lease(ttl=1.5) as lease:
    kv.put("holder", "alive", lease=lease)
    print(lease.id, flush=True)
    threading.Event().wait()
"""


async def test_automatic_renewal_continues_after_failover(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        cluster.client() as kv,
        kv.lease(ttl=RENEWED_TTL) as lease,
    ):
        (await cluster.leader()).kill()
        remaining = []

        async def is_renewed() -> bool:
            info = await kv.lease_info(lease.id)
            assert info is not None
            remaining.append(info.remaining)
            return info.remaining > min(remaining) + 1

        await eventually(is_renewed, "the new leader has renewed the lease")
        assert not lease.lost.is_set()


async def test_leased_keys_survive_failover_and_are_deleted_on_exit(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        async with kv.lease(ttl=LONG_TTL) as lease:
            await kv.put("service/1", "here", lease=lease)
            await kv.txn(then=[Put("service/2", "there", lease=lease)])
            info = await kv.lease_info(lease.id)
            assert info is not None
            assert info.keys == (b"service/1", b"service/2")
            (await cluster.leader()).kill()
            await kv.keep_alive(lease.id)
            assert not lease.lost.is_set()
            assert await kv.count(prefix="service/") == 2
        assert await kv.count(prefix="service/") == 0
        assert await kv.leases() == ()
        with pytest.raises(InvalidRequest, match="not open"):
            await kv.put("service/1", "here", lease=lease)


async def test_lease_info_lists_keys_beyond_one_page(kv: AsyncClient) -> None:
    lease = await kv.grant_lease(60)
    assert lease < 1 << SHOWN_LEASE_BITS
    keys = [b"page/%04d" % number for number in range(KEYS_PER_PAGE + 1)]
    await asyncio.gather(*(kv.put(key, "", lease=lease) for key in keys))
    info = await kv.lease_info(lease)
    assert info is not None
    assert sorted(info.keys) == keys
    assert await kv.revoke_lease(lease) > 0


async def test_revoke_during_backup_returns_after_keys_are_deleted(kv: AsyncClient) -> None:
    async def read_after(revocation: Awaitable[object], key: str) -> Item | None:
        await revocation
        return await kv.get(key)

    async def both_are_revoked() -> bool:
        return all(info.ending for info in await kv.leases())

    granted = await kv.grant_lease(60)
    async with kv.lease(ttl=60) as managed:
        await kv.put("granted", "", lease=granted)
        await kv.put("managed", "", lease=managed)
        # On a stalled machine, the lock may expire before the block ends.
        with contextlib.suppress(TransactionAborted):
            async with global_read_lock(kv._caller, [1], WAIT_TIMEOUT_SECONDS):
                reads = asyncio.gather(
                    read_after(kv.revoke_lease(granted), "granted"),
                    read_after(managed.revoke(), "managed"),
                )
                await eventually(both_are_revoked, "both leases are revoked")
        assert await reads == [None, None]


async def test_leased_keys_of_a_killed_process_expire(cluster: Cluster, kv: AsyncClient) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, cluster.endpoints], stdout=subprocess.PIPE, text=True
    )
    try:
        assert holder.stdout is not None
        lease = int(await asyncio.to_thread(holder.stdout.readline))
        item = await kv.get("holder")
        assert item is not None
        assert item.lease == lease
    finally:
        holder.kill()
        holder.communicate()

    async def is_gone() -> bool:
        return await kv.get("holder") is None

    await eventually(is_gone, "the key of a dead process is deleted")
    assert await kv.lease_info(lease) is None


async def test_disconnected_client_detects_lease_loss_locally(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster, cluster.client() as kv:
        lease = kv.lease(ttl=TTL, cancel_on_loss=True)

        async def body() -> None:
            async with lease:
                await kv.put("service", "here", lease=lease)
                cluster.nodes[0].signal(signal.SIGSTOP)
                await asyncio.Event().wait()

        with pytest.raises(LeaseLost, match="could not be renewed within its ttl"):
            await body()
        assert lease.lost.is_set()
        cluster.nodes[0].signal(signal.SIGCONT)


async def test_lease_can_be_granted_renewed_and_revoked_manually(kv: AsyncClient) -> None:
    lease = await kv.grant_lease(60.0)
    with pytest.raises(LeaseExists):
        await kv.grant_lease(60.0, lease=lease)
    await kv.put("by hand", "1", lease=lease)
    assert await kv.keep_alive(lease) == 60.0
    assert [(one.id, one.key_count) for one in await kv.leases()] == [(lease, 1)]
    assert await kv.revoke_lease(lease) == 1
    with pytest.raises(LeaseNotFound):
        await kv.revoke_lease(lease)
    with pytest.raises(LeaseNotFound):
        await kv.keep_alive(lease)
    with pytest.raises(LeaseNotFound):
        await kv.put("by hand", "1", lease=lease)


async def test_key_with_a_ttl_expires(kv: AsyncClient) -> None:
    await kv.put("cached", "1", ttl=TTL)
    assert await kv.get("cached") is not None

    async def is_gone() -> bool:
        return await kv.get("cached") is None

    await eventually(is_gone, "a key is deleted after its TTL")


def test_lease_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        with kv.lease(ttl=LONG_TTL) as lease:
            assert isinstance(lease, BlockingLease)
            kv.put("thread", "1", lease=lease)
            kv.txn(then=[Put("thread/2", "2", lease=lease)])
            assert kv.count(prefix="thread") == 2
            assert not lease.lost.is_set()
        assert kv.count(prefix="thread") == 0


async def test_closing_a_client_revokes_its_leases(cluster: Cluster) -> None:
    kv = cluster.client()
    lease = kv.lease(ttl=60.0)
    await lease.__aenter__()
    await kv.close()
    assert lease.lost.is_set()
    async with cluster.client() as other:
        assert await other.lease_info(lease.id) is None


async def test_client_detects_a_lost_lock_after_suspend(cluster: Cluster) -> None:
    """During a suspend, the event loop's clock stops but the boot-time clock continues."""
    suspended_seconds = 0.0

    class Sleeper(AsyncClient):
        _environment = Environment(clock=lambda: boot_time() + suspended_seconds)

    async with Sleeper(cluster.endpoints) as kv:
        lock = await kv.lock("suspended", ttl=60).__aenter__()
        assert lock.remaining > 50
        suspended_seconds = 61.0
        assert lock.remaining == 0
        await asyncio.wait_for(lock.lost.wait(), WAIT_TIMEOUT_SECONDS)
        with pytest.raises(LockLost, match="within its ttl of 60 s"):
            await lock.__aexit__(None, None, None)
