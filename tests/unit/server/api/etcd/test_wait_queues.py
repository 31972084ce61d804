"""etcd's Lock and Election services on one node."""

import asyncio
import contextlib

import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd.election import MISSING_LEADER_KEY, NO_ELECTED_LEADER, NOT_LEADER
from kvorum_server.api.etcd.lock import SESSION_EXPIRED
from kvorum_server.api.etcd.wait_queues import DEFAULT_TTL_SECONDS, WaitQueues, candidates_of
from tests.kit.cluster import eventually
from tests.kit.local_etcd_api import failure, serving


@contextlib.asynccontextmanager
async def with_leases(directory, **options):
    """Yield a node and its clients. The leases 1 to 3 and 255 exist."""
    async with serving(directory, **options) as served:
        for lease in (1, 2, 3, 255):
            await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=lease))
        yield served


def lock(served, lease, **options):
    return served.etcd.Lock(pb.LockRequest(name=b"q", lease=lease), **options)


def campaign(served, lease, value):
    return served.etcd.Campaign(pb.CampaignRequest(name=b"q", lease=lease, value=value))


async def queue_of(served):
    return (await served.etcd.Range(candidates_of(b"q"))).kvs


async def expect_queue(served, *keys):
    async def is_reached():
        return tuple(entry.key for entry in await queue_of(served)) == keys

    await eventually(is_reached, f"the queue is {keys}")


async def expect_failure(call, expected):
    assert await failure(call) == (expected.status.name, expected.message)


@pytest.mark.parametrize("options", [{}, {"partitions": 2, "etcd_tag": "e"}], ids=["plain", "tag"])
async def test_lock_is_granted_in_order_of_arrival(tmp_path, options):
    async with with_leases(tmp_path, **options) as served:
        assert (await lock(served, 255)).key == b"q/ff"
        second = lock(served, 2)
        await expect_queue(served, b"q/ff", b"q/2")
        third = lock(served, 1)
        await expect_queue(served, b"q/ff", b"q/2", b"q/1")
        assert (await lock(served, 255)).key == b"q/ff"
        assert not second.done()
        await served.etcd.Unlock(pb.UnlockRequest(key=b"q/ff"))
        assert (await second).key == b"q/2"
        await expect_queue(served, b"q/2", b"q/1")
        assert not third.done()
        await served.etcd.LeaseRevoke(pb.LeaseRevokeRequest(ID=2))
        assert (await third).key == b"q/1"


async def test_cancelled_waiter_leaves_and_its_successor_keeps_waiting(tmp_path):
    async with with_leases(tmp_path) as served:
        await lock(served, 1)
        second = lock(served, 2)
        await expect_queue(served, b"q/1", b"q/2")
        third = lock(served, 3)
        await expect_queue(served, b"q/1", b"q/2", b"q/3")
        second.cancel()
        assert (await failure(lock(served, 255, timeout=0.1)))[0] == "DEADLINE_EXCEEDED"
        await expect_queue(served, b"q/1", b"q/3")
        assert not third.done()
        served.node.backends.begin_shutdown()
        await expect_failure(third, statuses.STOPPED)
        await expect_queue(served, b"q/1")


async def test_call_cancelled_before_its_join_fails_logs_nothing(tmp_path, monkeypatch, caplog):
    join, started, ended = WaitQueues._join, asyncio.Event(), asyncio.Event()

    async def late_join(self, *arguments):
        started.set()
        while not self._leaving:  # until the call is cancelled
            await asyncio.sleep(0.001)
        try:
            return await join(self, *arguments)
        finally:
            ended.set()

    monkeypatch.setattr(WaitQueues, "_join", late_join)
    async with with_leases(tmp_path) as served:
        call = lock(served, 404)
        await started.wait()
        call.cancel()
        await ended.wait()
        await expect_queue(served)
    assert "shielded future" not in caplog.text


async def test_cancelled_call_does_not_delete_the_key_of_its_retry(tmp_path):
    async def is_rewritten():
        return (await queue_of(served))[1].version == 2

    async def has_one_call():
        return len(served.node.backends.streams) == 1

    async with with_leases(tmp_path) as served:
        await lock(served, 1)
        first = lock(served, 2)
        await expect_queue(served, b"q/1", b"q/2")
        retry = lock(served, 2)
        await eventually(is_rewritten, "the retry has joined")
        first.cancel()
        await eventually(has_one_call, "the first call has ended")
        await served.etcd.Unlock(pb.UnlockRequest(key=b"q/1"))
        assert (await retry).key == b"q/2"


async def test_waiter_rewrites_its_key_if_a_later_call_has_written_it(tmp_path):
    async with with_leases(tmp_path) as served:
        await lock(served, 1)
        waiter = lock(served, 2)
        await expect_queue(served, b"q/1", b"q/2")
        # These two requests are those of a call that was delayed and then cancelled.
        delayed = await served.etcd.Put(pb.PutRequest(key=b"q/2", lease=2))
        cleanup = pb.TxnRequest(success=[{"request_delete_range": {"key": b"q/2"}}])
        cleanup.compare.add(key=b"q/2", target="MOD", mod_revision=delayed.header.revision)
        await served.etcd.Unlock(pb.UnlockRequest(key=b"q/1"))
        await waiter
        assert not (await served.etcd.Txn(cleanup)).succeeded


async def test_waiter_whose_lease_has_ended_does_not_get_the_lock(tmp_path):
    async with with_leases(tmp_path, client_watches_max=1) as served:
        await expect_failure(lock(served, 9), statuses.LEASE_NOT_FOUND)
        await lock(served, 0)
        (owner,) = await queue_of(served)
        lease = await served.etcd.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=owner.lease))
        assert lease.grantedTTL == DEFAULT_TTL_SECONDS
        waiter = lock(served, 2)
        await expect_queue(served, owner.key, b"q/2")
        await expect_failure(lock(served, 3), statuses.TOO_MANY_REQUESTS)
        await served.etcd.LeaseRevoke(pb.LeaseRevokeRequest(ID=2))
        await served.etcd.Unlock(pb.UnlockRequest(key=owner.key))
        await expect_failure(waiter, SESSION_EXPIRED)


async def test_observer_receives_every_value_of_each_leader(tmp_path):
    async with with_leases(tmp_path) as served:
        etcd, request = served.etcd, pb.LeaderRequest(name=b"q")
        await expect_failure(etcd.Leader(request), NO_ELECTED_LEADER)
        observer = etcd.Observe(request)
        first = (await campaign(served, 1, b"a")).leader
        assert (await observer.read()).kv.value == b"a"
        second = campaign(served, 2, b"d")
        await expect_queue(served, b"q/1", b"q/2")
        for value in (b"b", b"c"):
            await etcd.Proclaim(pb.ProclaimRequest(leader=first, value=value))
        assert (await etcd.Leader(request)).kv.value == b"c"
        await etcd.Resign(pb.ResignRequest(leader=first))
        assert (await second).leader.key == b"q/2"
        assert [(await observer.read()).kv.value for _ in range(3)] == [b"b", b"c", b"d"]
        await expect_failure(etcd.Proclaim(pb.ProclaimRequest(leader=first)), NOT_LEADER)
        await expect_failure(etcd.Resign(pb.ResignRequest()), MISSING_LEADER_KEY)
        observer.cancel()


async def test_resignation_from_an_earlier_term_has_no_effect(tmp_path):
    async with with_leases(tmp_path) as served:
        resignation = pb.ResignRequest(leader=(await campaign(served, 1, b"a")).leader)
        await served.etcd.Resign(resignation)
        await asyncio.gather(campaign(served, 1, b"b"), campaign(served, 1, b"b"))
        await served.etcd.Resign(resignation)
        assert (await served.etcd.Leader(pb.LeaderRequest(name=b"q"))).kv.value == b"b"
