"""The fast path for gRPC gets and writes that a replica on this node can serve.

A request is passed directly to the local replica. A successful result is returned to the gRPC
handler as bytes, without being parsed.

If the replica rejects the request or responds too slowly, the handler falls back to kvorum's client
library. The library retries the request, possibly on another node. A retried write keeps its
session and sequence number, so it is applied only once.
"""

import asyncio
from typing import Final, Protocol

from kvorum._core.frames import FRAME_BYTES_MAX, FRAME_REQUESTS_MAX
from kvorum._core.routing import RoutingTable
from kvorum_proto.command_pb2 import BUSY, UNCERTAIN, Error, Query, Result
from kvorum_server.auth.tokens import Identity
from kvorum_server.clients.client_streams import ClientStreams
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.events import Proposed, Queried, Reply
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.remote_caller import RemoteCaller

ERROR_TAG: Final = Result.ERROR_FIELD_NUMBER << 3 | 2
"""The first byte of an encoded Result that holds an Error."""

SWEEP_SECONDS: Final = 0.25
WAIT_SECONDS_MAX: Final = 1.0
"""How long a request waits for a response from this node's replica before it is retried.

A replica that does not respond in this time may have lost its leadership without knowing it.
"""


class LocalRequest(Protocol):
    """A gRPC call that waits for the result of its query or command from a replica on this node."""

    def succeeded(self, result: bytes) -> None:
        """Handle the success of this request. `result` is the serialized ``Result`` message from
        this node's replica.
        """
        ...

    def rejected(self, error: Error) -> None:
        """Handle the `error` with which the request failed on this node. If its code is UNCERTAIN,
        a write may still be applied; with any other code it will not be.
        """
        ...

    def is_overdue(self, now: float) -> bool:
        """Return whether, at time `now`, this request has waited too long for a response from this
        node's replica. An overdue request is retried, possibly on another node.
        """
        ...


class Batch:
    """One user's reads and writes, with their request ids, that are passed to a partition's replica
    together.
    """

    def __init__(self) -> None:
        self.query_ids: list[int] = []
        self.queries: list[Query] = []
        self.query_bytes = 0
        self.command_ids: list[int] = []
        self.commands: list[bytes] = []
        self.command_bytes = 0


class LocalRequests:
    """Tracks the gRPC requests that wait for a result from this node's replicas.

    The requests are passed to the replicas in batches, once per event loop iteration. The audit log
    names `caller` as the sender of these requests.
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
        self._pending: dict[int, LocalRequest] = {}
        self._last_id = 0
        self._timer: asyncio.TimerHandle | None = None

    def leads(self, group: int) -> bool:
        """Return whether this node's replica of `group` considers itself the leader."""
        replica = self._manager.replicas.get(group)
        return replica is not None and replica.is_leader

    def add_query(
        self, request: LocalRequest, key: bytes, query: Query, is_stale: bool, user: Identity | None
    ) -> bool:
        """Queue a read of `key` for this node's replica of the key's partition. Return False if no
        replica on this node can serve the read.
        """
        table = self._table or self._load_table()
        if table is None:
            return False
        group = table.group_of(key)
        if not (group in self._manager.replicas if is_stale else self.leads(group)):
            return False
        batch = self._batch(group, user)
        batch.query_ids.append(self._register(request))
        batch.queries.append(query)
        batch.query_bytes += len(key)
        return True

    def add_command(
        self, request: LocalRequest, group: int, encoded: bytes, user: Identity | None
    ) -> None:
        """Queue a write for this node's replica of the Raft group `group`. `encoded` is the write,
        serialized as a ``CommandBatch`` message with one command.
        """
        batch = self._batch(group, user)
        batch.command_ids.append(self._register(request))
        batch.commands.append(encoded)
        batch.command_bytes += len(encoded)
        if len(batch.commands) >= FRAME_REQUESTS_MAX or batch.command_bytes >= FRAME_BYTES_MAX:
            self._flush()

    def _load_table(self) -> RoutingTable | None:
        table = self._clients.hello().table
        if table.partitions:
            self._table = RoutingTable(table)
        return self._table

    def _batch(self, group: int, user: Identity | None) -> Batch:
        batch = self._batches.get((group, user))
        if batch is None:
            if not self._batches:
                self._loop.call_soon(self._flush)
            batch = self._batches[group, user] = Batch()
        return batch

    def _register(self, request: LocalRequest) -> int:
        self._last_id += 1
        self._pending[self._last_id] = request
        return self._last_id

    def _flush(self) -> None:
        batches, self._batches = self._batches, {}
        for (group, user), batch in batches.items():
            if batch.commands:
                ids, commands = tuple(batch.command_ids), b"".join(batch.commands)
                proposed = Proposed(self._stream, group, ids, commands, False, user)
                if not self._requests.propose(proposed, batch.command_bytes):
                    self._reject(batch.command_ids, Error(code=BUSY))
            if batch.queries:
                ids, queries = tuple(batch.query_ids), tuple(batch.queries)
                queried = Queried(self._stream, group, ids, queries, user)
                if not self._requests.query(queried, batch.query_bytes):
                    self._reject(batch.query_ids, Error(code=BUSY))
        if self._timer is None and self._pending:
            self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def _receive(self, reply: Reply) -> None:
        for index, request_id in enumerate(reply.ids):
            request, result = self._pending.pop(request_id, None), reply.results[index]
            if request is None:
                continue
            if result[0] == ERROR_TAG:
                request.rejected(Result.FromString(result).error)
            else:
                request.succeeded(result)

    def _sweep(self) -> None:
        self._flush()  # a request must not be sent after it has been given up
        now = self._loop.time()
        overdue = [key for key, request in self._pending.items() if request.is_overdue(now)]
        self._reject(overdue, Error(code=UNCERTAIN))
        self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep) if self._pending else None

    def _reject(self, ids: list[int], error: Error) -> None:
        for request_id in ids:
            request = self._pending.pop(request_id, None)
            if request is not None:
                request.rejected(error)

    def close(self) -> None:
        """Stop waiting for responses from this node's replicas, because the node is shutting down.
        Reject each pending request with the error code UNCERTAIN (outcome unknown).
        """
        self._batches.clear()
        # A rejected request passes itself to the client library for a retry. The gateway closes
        # that library next, which fails the request.
        self._reject(list(self._pending), Error(code=UNCERTAIN))
        if self._timer is not None:
            self._timer.cancel()


def payload_of(result: bytes) -> bytes:
    """Return the encoded message inside an encoded Result, such as its PutResult.

    A Result has one field, so the message follows a one-byte tag and a varint with its length.
    """
    start = 1
    while result[start] >= 0x80:
        start += 1
    return result[start + 1 :]
