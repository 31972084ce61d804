"""Grants and renewals while a large delete delays the partition."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd.context import Context
from kvorum_server.api.etcd.renewals import Renewals
from kvorum_server.kv.machine import KvMachine
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.local_etcd_api import serving

pytestmark = pytest.mark.interpreted


@asynccontextmanager
async def stalled_sweep(served, prefix="k"):
    await asyncio.gather(*(served.kv.put(f"{prefix}{number}", "") for number in range(9)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KvMachine, "continue_entry", lambda machine: None)
        await served.kv.delete_range(prefix=prefix, atomic=True)
        yield


async def test_ended_leases_do_not_delay_the_renewals_of_other_streams(tmp_path):
    async with serving(tmp_path, range_keys_max=2) as served:
        for lease in (1, 2):
            await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=lease))
        backend = served.node.backends.backend(ANONYMOUS_CALLER)
        context = Context(SimpleNamespace(), backend, served.node.etcd.keyspace(), False)
        replica, renewals = backend._manager.replicas[1], Renewals(10)
        async with stalled_sweep(served), asyncio.timeout(10):
            revoking = served.etcd.LeaseRevoke(pb.LeaseRevokeRequest(ID=2))
            while not any(
                command.HasField("lease_revoke")
                for entry in replica._committed
                for command in replica.requests.commands_of(entry)
            ):
                await asyncio.sleep(0.01)
            live, revoked, missing = (
                asyncio.create_task(renewals.renew(context, [lease])) for lease in (1, 2, 3)
            )
            assert (await live, await missing) == ([600_000], [0])
        await revoking
        assert await revoked == [0]


async def test_grants_that_wait_longer_than_their_ttl_return_live_leases(tmp_path):
    async with serving(tmp_path, range_keys_max=2) as served, AsyncExitStack() as stack:
        etcd, kv = served.etcd, served.kv
        await etcd.Put(pb.PutRequest(key=b"opens a session"))
        async with stalled_sweep(served):
            granting = asyncio.gather(
                etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=3, ID=7)),
                stack.enter_async_context(kv.lease(ttl=3)),
                stack.enter_async_context(kv.lock("lock", ttl=3)),
            )
            await asyncio.sleep(3.3)
        _, lease, lock = await granting
        assert (await etcd.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=7))).TTL > 0
        await kv.put("leased", "", lease=lease)
        assert not lock.lost.is_set()


async def test_grant_that_waits_for_one_partition_returns_a_lease_in_all(tmp_path):
    async with serving(tmp_path, range_keys_max=2, partitions=2) as served:
        kv = served.kv
        async with stalled_sweep(served, "{tag}"):
            granting = asyncio.ensure_future(kv.grant_lease(2, timeout=30))
            await asyncio.sleep(2.5)
        assert await kv.keep_alive(await granting) == 2
