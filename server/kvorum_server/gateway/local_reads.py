"""Sends gets straight to this node's replicas, and passes their encoded results on unparsed.

A read needs no session, so this is only a first attempt: whatever a replica rejects or does not
answer promptly is forwarded through the client library, which retries it.
"""

import asyncio
from typing import Final, Protocol

from kvorum import KvorumError
from kvorum._core.routing import RoutingTable
from kvorum._errors import from_wire
from kvorum_proto.command_pb2 import PERMISSION_DENIED, Query, Result
from kvorum_server.auth.tokens import Identity
from kvorum_server.clients.client_streams import ClientStreams
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.events import Queried, Reply
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.remote_caller import RemoteCaller

GET_RESULT_TAG: Final = Result.GET_FIELD_NUMBER << 3 | 2
"""The first byte of an encoded Result that holds a GetResult."""

SWEEP_SECONDS: Final = 0.25
WAIT_SECONDS_MAX: Final = 1.0
"""A replica that takes longer may have lost its leadership without knowing it."""


class LocalRead(Protocol):
    """The callbacks of a Get call whose query is sent directly to a replica on this node."""

    def answered(self, response: bytes) -> None:
        """Handle a successful read. `response` is the encoded GetResult."""
        ...

    def set_exception(self, error: KvorumError) -> None:
        """Fail the call with `error`, which is permanent, so the read is not retried."""
        ...

    def forward(self) -> None:
        """Retry the query through the client library, which can send it to another node. Called
        when no replica on this node has served the query.
        """
        ...

    def is_overdue(self, now: float) -> bool:
        """Return whether this read has waited too long for the replica on this node, and should be
        retried through the client library.
        """
        ...


class Batch:
    """The read queries of one user for one group, which are sent to the replica together."""

    def __init__(self) -> None:
        self.ids: list[int] = []
        self.queries: list[Query] = []
        self.size_bytes = 0


class LocalReads:
    """Sends Get queries directly to this node's replicas, and tracks them until they are answered.

    ``caller`` is the client address and credentials under which the gateway sends them.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        clients: ClientStreams,
        requests: RequestStreams,
        caller: RemoteCaller,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._manager = manager
        self._clients = clients
        self._requests = requests
        self._stream = requests.subscribe(caller, self._receive)
        self._table: RoutingTable | None = None
        self._batches: dict[tuple[int, Identity | None], Batch] = {}
        self._pending: dict[int, LocalRead] = {}
        self._last_id = 0
        self._timer: asyncio.TimerHandle | None = None

    def start(
        self, read: LocalRead, key: bytes, query: Query, is_stale: bool, user: Identity | None
    ) -> bool:
        """Queue `query` for a local replica, or return False if none can serve it.

        The query is sent at the end of this event loop iteration.
        """
        table = self._table or self._load_table()
        if table is None:
            return False
        group = table.group_of(key)
        replica = self._manager.replicas.get(group)
        if replica is None or not (is_stale or replica.is_leader):
            return False
        batch = self._batches.get((group, user))
        if batch is None:
            if not self._batches:
                self._loop.call_soon(self._flush)
            batch = self._batches[group, user] = Batch()
        self._last_id += 1
        self._pending[self._last_id] = read
        batch.ids.append(self._last_id)
        batch.queries.append(query)
        batch.size_bytes += len(key)
        return True

    def _load_table(self) -> RoutingTable | None:
        table = self._clients.hello().table
        if table.partitions:
            self._table = RoutingTable(table)
        return self._table

    def _flush(self) -> None:
        batches, self._batches = self._batches, {}
        for (group, user), batch in batches.items():
            queried = Queried(self._stream, group, tuple(batch.ids), tuple(batch.queries), user)
            if not self._requests.query(queried, batch.size_bytes):
                self._forward(batch.ids)
        if self._timer is None:
            self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def _receive(self, reply: Reply) -> None:
        for index, request_id in enumerate(reply.ids):
            read, result = self._pending.pop(request_id, None), reply.results[index]
            if read is None:
                continue
            if result[0] == GET_RESULT_TAG:
                read.answered(_field_value(result))
                continue
            error = Result.FromString(result).error
            if error.code == PERMISSION_DENIED:  # another attempt would be audited again
                read.set_exception(from_wire(error))
            else:
                read.forward()

    def _sweep(self) -> None:
        now = self._loop.time()
        self._forward([key for key, read in self._pending.items() if read.is_overdue(now)])
        self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep) if self._pending else None

    def _forward(self, ids: list[int]) -> None:
        for request_id in ids:
            read = self._pending.pop(request_id, None)
            if read is not None:
                read.forward()

    def close(self) -> None:
        """Stop reading from local replicas, and retry the pending reads in the client library.

        The reads then end in the same way as the gateway's other calls.
        """
        self._batches.clear()
        self._forward(list(self._pending))
        if self._timer is not None:
            self._timer.cancel()


def _field_value(message: bytes) -> bytes:
    """Return the value of a message's only field: what follows its tag and its length, a varint."""
    start = 1
    while message[start] >= 0x80:
        start += 1
    return message[start + 1 :]
