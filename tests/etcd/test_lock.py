"""etcd's Lock service on a cluster in which one node has no replica of the keys."""

import asyncio
import contextlib
import itertools

import grpc.aio

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.etcd.lock import SESSION_EXPIRED
from tests.kit.cluster import eventually, running_cluster
from tests.kit.etcd_stub import UNLIMITED, EtcdStub

WORKERS = 8
ACQUISITIONS = 100


async def retried(stubs, method, request, timeout=None):
    """Call `method` on the nodes in turn until it succeeds."""
    for stub in stubs:
        try:
            return await getattr(stub, method)(request, timeout=timeout)
        except grpc.aio.AioRpcError as error:
            is_transient = error.code().name in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
            if not is_transient and error.details() != SESSION_EXPIRED.message:
                raise
        # A cancelled call still writes. Retries at a fixed rate would keep a slow node overloaded.
        if timeout is not None:
            timeout *= 1.5
    raise AssertionError("there are no nodes")


async def test_lock_excludes_impatient_workers_while_the_leader_is_killed(tmp_path):
    holders, acquisitions = set(), []

    async def work(lease, stubs, kv):
        await kv.grant_lease(600, lease=lease)
        while len(acquisitions) < ACQUISITIONS:
            # Half of the workers cancel their calls and retry them with the same lease.
            request, timeout = pb.LockRequest(name=b"job", lease=lease), lease % 2 * 0.1 or None
            key = (await retried(stubs, "Lock", request, timeout)).key
            holders.add(lease)
            assert await kv.get(key) is not None
            assert holders == {lease}
            holders.remove(lease)
            acquisitions.append(lease)
            await kv.delete(key)
        await kv.revoke_lease(lease)

    async def is_halfway():
        return len(acquisitions) >= ACQUISITIONS // 2

    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(running_cluster(tmp_path, 4))
        kv = await stack.enter_async_context(cluster.client())
        channels = [grpc.aio.insecure_channel(node.address, UNLIMITED) for node in cluster.nodes]
        stubs = [EtcdStub(await stack.enter_async_context(one)) for one in channels]
        async with asyncio.TaskGroup() as workers:
            for lease in range(1, WORKERS + 1):
                workers.create_task(work(lease, itertools.cycle(stubs), kv))
            await eventually(is_halfway, "the workers make progress")
            (await cluster.leader()).kill()
