"""Implements etcd's ``Lock`` service.

The locks are compatible with ``concurrency.Mutex`` in etcd's Go client: a lock and a mutex with the
same name cannot be held by different clients at the same time.
"""

from typing import Final

from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.statuses import Failure
from kvorum_server.api.etcd.context import Context, EtcdMethod, unary
from kvorum_server.api.etcd.kv import KvService
from kvorum_server.api.etcd.wait_queues import WaitQueues, waiting
from kvorum_server.transport.status import Status

SESSION_EXPIRED: Final = Failure(Status.UNKNOWN, "mutex: session is expired")


class LockService:
    """Acquires and releases named locks. A lock is held for as long as its key exists."""

    def __init__(self, kv: KvService, queues: WaitQueues) -> None:
        self._kv = kv
        self._queues = queues
        self.methods: dict[str, EtcdMethod] = {
            "Lock": waiting(etcd.LockRequest, self._lock),
            "Unlock": unary(etcd.UnlockRequest, self._unlock),
        }

    async def _lock(self, context: Context, request: etcd.LockRequest) -> etcd.LockResponse:
        owner = await self._queues.acquire(
            context, request.name, request.lease, b"", if_deleted=SESSION_EXPIRED
        )
        return etcd.LockResponse(header=context.header(owner.revision), key=owner.key)

    async def _unlock(self, context: Context, request: etcd.UnlockRequest) -> etcd.UnlockResponse:
        deleted = await self._kv.delete_range(context, etcd.DeleteRangeRequest(key=request.key))
        return etcd.UnlockResponse(header=deleted.header)
