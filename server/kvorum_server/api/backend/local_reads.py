"""A shortcut that passes a user's reads directly to this node's replicas.

If a replica rejects a read or responds too slowly, the client library sends the read again,
possibly to another node. A denied permission and a scan that runs past its deadline are not
retried.

Writes have no shortcut. They need sessions, withdrawal and a report of an unknown outcome, which
only the library's dispatcher implements.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from kvorum import DeadlineExceeded, KvorumError
from kvorum_proto.command_pb2 import PERMISSION_DENIED, Query, Result
from kvorum_server.api.backend.sdk import Caller, QueryCall, from_wire
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Abandoned, Queried, Reply
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.remote_caller import RemoteCaller

ERROR_TAG: Final = Result.ERROR_FIELD_NUMBER << 3 | 2
"""The first byte of an encoded Result that holds an Error."""
STALE: Final = Query.STALE

SWEEP_SECONDS: Final = 0.25
"""How often to check for overdue reads. This is unrelated to the sweep of a large delete."""
WAIT_SECONDS_MAX: Final = 1.0
"""How long a read waits for this node's replica before the library retries it. The replica may lag,
or be a leader that does not know yet that it was deposed.
"""


class ReadBatch:
    """The reads that are passed to one replica together."""

    def __init__(self) -> None:
        self.ids: list[int] = []
        self.queries: list[Query] = []
        self.size_bytes = 0


class LocalReads:
    """Serves the reads of one user from the local replicas, with `caller` as the fallback.

    The reads are passed on once per event loop iteration, with `sender` as their source.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        requests: RequestStreams,
        sender: RemoteCaller,
        caller: Caller,
        user: Callable[[], Identity | None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._manager = manager
        self._requests = requests
        self._caller = caller
        self._user = user
        self._stream = requests.subscribe(sender, self._receive)
        self._batches: dict[int, ReadBatch] = {}
        """By group."""
        self.pending: dict[int, QueryCall] = {}
        self._scanning_at: dict[int, float] = {}
        """The time at which each replica last reported that a long scan is still running."""
        self._last_id = 0
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def serve(self, call: QueryCall, now: float) -> bool:
        """Pass `call` to the local replica, or return False if there is no suitable one."""
        query = call.query
        group = call.route.group
        replica = None if self._is_closed else self._manager.replicas.get(group)
        if replica is None or not (
            call.arm in ("get", "range", "txn")
            or (query.await_job.count_only and replica.is_leader)
        ):
            return False
        if not replica.is_leader and query.consistency != STALE:
            query.any_replica = True
        call.sent_at = now
        self._last_id += 1
        self.pending[self._last_id] = call
        batch = self._batch(group)
        batch.ids.append(self._last_id)
        batch.queries.append(query)
        batch.size_bytes += query.ByteSize()
        return True

    def _batch(self, group: int) -> ReadBatch:
        batch = self._batches.get(group)
        if batch is None:
            if not self._batches:
                self._loop.call_soon(self._flush)
            batch = self._batches[group] = ReadBatch()
        return batch

    def _flush(self) -> None:
        batches, self._batches = self._batches, {}
        user = self._user()
        # A client whose requests are all local receives no hello that reports a raised level.
        directory = self._caller.dispatcher.directory
        directory.level = max(directory.level, self._manager.directory.level)
        for group, batch in batches.items():
            queried = Queried(self._stream, group, tuple(batch.ids), tuple(batch.queries), user)
            if not self._requests.query(queried, batch.size_bytes):
                self._forward_all(batch.ids)
        if self._timer is None and self.pending:
            self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def _receive(self, reply: Reply) -> None:
        if not reply.ids:  # an empty reply reports that a long scan is still running
            self._scanning_at[reply.group] = self._loop.time()
        for index, request_id in enumerate(reply.ids):
            call = self.pending.pop(request_id, None)
            if call is None or call.promise.done():
                continue
            encoded = reply.results[index]
            result = Result.FromString(encoded)
            if encoded[0] != ERROR_TAG:
                call.promise.set_result(call.decode(result))
            elif result.error.code == PERMISSION_DENIED:  # another attempt would be audited again
                call.promise.set_exception(from_wire(result.error))
            else:
                self._forward(call)

    def _forward(self, call: QueryCall) -> None:
        """Pass `call` to the library, unless its caller has given up."""
        if call.promise.done():
            return
        call.query.any_replica = False  # the library expects responses from the leader
        try:
            self._caller.submit(call)
        except KvorumError as error:
            call.promise.set_exception(error)

    def _forward_all(self, ids: list[int]) -> None:
        for request_id in ids:
            call = self.pending.pop(request_id, None)
            if call is not None:
                self._forward(call)

    def keep_history_reads(self, group: int, now: float) -> None:
        """Restart the WAIT_SECONDS_MAX timeout of the reads in `group` that may need compacted
        history. Only this node's replica keeps that history for them, so another node could fail
        them.
        """
        for call in self.pending.values():
            if call.query.range.includes_compacted and call.route.group == group:
                call.sent_at = now

    def _sweep(self) -> None:
        # Flush first. Otherwise a read could be passed to the library below, and later also be
        # sent to the local replica from its batch.
        self._flush()
        now = self._loop.time()
        overdue = [key for key, call in self.pending.items() if self._is_overdue(call, now)]
        self._stop_scans(overdue)
        for request_id in overdue:
            # Failing a call resumes its caller immediately, which may close this object.
            call = self.pending.pop(request_id, None)
            if call is not None:
                self._time_out(call, now)
        self._timer = None
        if self.pending:
            self._timer = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def _is_overdue(self, call: QueryCall, now: float) -> bool:
        if call.arm == "range" and call.promise.done():  # cancelled, so stop the replica's scan
            return True
        if self._is_scanning(call, now):  # another node would have to start over
            return bool(now >= call.deadline)
        # The library needs the read before the deadline, to report the timeout on time.
        return bool(now > min(call.sent_at + WAIT_SECONDS_MAX, call.deadline - SWEEP_SECONDS))

    def _is_scanning(self, call: QueryCall, now: float) -> bool:
        since = self._scanning_at.get(call.route.group)
        return call.arm == "range" and since is not None and now <= since + WAIT_SECONDS_MAX

    def _stop_scans(self, ids: list[int]) -> None:
        by_group: dict[int, list[int]] = {}
        for request_id in ids:
            by_group.setdefault(self.pending[request_id].route.group, []).append(request_id)
        for group, group_ids in by_group.items():
            self._requests.abandon(Abandoned(self._stream, group, frozenset(group_ids)))

    def _time_out(self, call: QueryCall, now: float) -> None:
        """Fail the overdue `call` if it is a running scan, or else pass it to the library."""
        if self._is_scanning(call, now) and not call.promise.done():
            reason = f"the range was not read within {call.timeout:.3g} s; use a longer timeout"
            call.promise.set_exception(DeadlineExceeded(reason))
        else:
            self._forward(call)

    def close(self) -> None:
        """Pass all pending reads to the library, which fails them when the client closes."""
        if self._is_closed:
            return
        self._is_closed = True
        self._batches.clear()
        self._requests.unsubscribe(self._stream)
        self._forward_all(list(self.pending))
        if self._timer is not None:
            self._timer.cancel()
