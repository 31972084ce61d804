"""Serves ``Get`` and the write methods of the gRPC service ``kvorum.v1.Store``. For speed, it uses
callbacks instead of an asyncio task, future or timer per call.

If this node leads the key's partition, a request goes straight to the local replica
(``local_requests.py``).

Otherwise, or if that attempt fails, the node forwards the request with the kvorum client library.
The node runs one instance of that library per user. The library combines the requests from all of
the user's connections into one message per leader and event loop iteration, and retries them until
their deadline. A retried write is applied only once.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Final

from google.protobuf.message import Message

from kvorum import KvorumError, UnknownOutcome
from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.results import Decoder
from kvorum._core.route import Route
from kvorum._errors import from_wire
from kvorum._io.caller import Caller
from kvorum._kv.txn_reads import complete_reads, has_truncated_reads
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.auth.tokens import Identity
from kvorum_server.gateway.limits import Limits
from kvorum_server.gateway.local_requests import (
    SWEEP_SECONDS,
    WAIT_SECONDS_MAX,
    LocalRequests,
    payload_of,
)
from kvorum_server.gateway.origin import on_behalf_of
from kvorum_server.gateway.requests import (
    GET,
    WriteMethod,
    add_request_id,
    cluster_timeout,
    get_query,
    parse,
)
from kvorum_server.gateway.statuses import LevelTooLow, grpc_failure_of
from kvorum_server.gateway.user_clients import UserClients, key_of
from kvorum_server.kv.request_ids import FIRST_LEVEL as REQUEST_IDS_LEVEL
from kvorum_server.transport.http2.call import NEVER, Call
from kvorum_server.transport.http2.task_call import Tasks

TXN_RESULT_BYTES_MAX: Final = 4 << 20
"""The size limit for a txn's response, in bytes. If fetching the values that the txn has read
exceeds this limit, the call fails.

By default, gRPC clients do not accept larger messages.
"""

LOCAL_WRITE_BYTES_MAX: Final = 64 << 10
"""The maximum size in bytes of a write that is passed straight to this node's replica.

A larger write is sent through the kvorum client library, which validates its size. Bypassing the
library would save little time for such a write.
"""

CANCELLED_SECONDS: Final = 2.0
"""How many seconds a cancelled gRPC call keeps waiting for the leader's response. During that time,
it still counts against the limit on calls in flight.
"""


class Requester:
    """Represents one user on one client connection.

    It holds the user's identity and the objects that serve the user's requests, such as the node's
    request limits.
    """

    def __init__(
        self,
        connection: str,
        identity: Identity | None,
        origin: str,
        *,
        clients: UserClients,
        local: LocalRequests,
        limits: Limits,
        tasks: Tasks,
        level: Callable[[], int],
        recheck: Callable[[str], wire.Error | None],
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.connection = connection
        self.identity = identity
        self.origin = origin
        self.clients = clients
        self.local = local
        self.limits = limits
        self.tasks = tasks
        self.level = level
        self._recheck = recheck
        self._key = key_of(identity)

    def check_credentials(self, method: str) -> None:
        """Raise a KvorumError if the caller may no longer use `method`.

        Call this after waiting for the caller, because requests are forwarded without its token.
        """
        error = self._recheck(method)
        if error is not None:
            raise from_wire(error)

    def caller(self) -> Caller:
        """Return the ``Caller`` that forwards requests to the cluster as the user
        ``self.identity``.

        The ``Caller`` is created on demand. Raise ClientClosed if it does not exist yet and the
        node is stopping.
        """
        return self.clients.get(self._key, self.identity).caller


class DirectCall(ABC):
    """Serves one unary gRPC call through callbacks, without an asyncio task.

    The object is both the call's handler and the ``Promise`` that receives the result of its
    request. It counts against the limit on calls in flight until it is done.
    """

    def __init__(self, requester: Requester, call: Call) -> None:
        self._requester = requester
        self._call = call
        self._has_share = self._is_done = False
        self._is_local = False
        """Whether the request was passed straight to a replica on this node and is waiting for that
        replica's response.
        """
        self._caller: Caller | None = None
        self._request: Request | None = None
        self._task: asyncio.Task[None] | None = None

    @abstractmethod
    def _start(self, message: bytes) -> None:
        """Parse and validate the serialized gRPC request `message`, and start serving it.

        An implementation must store the values that :meth:`_submit` needs.
        """

    @abstractmethod
    def _submit(self, caller: Caller) -> None:
        """Send this gRPC call's request to the cluster.

        `caller` is the internal kvorum client with which the node forwards requests. That client
        must already know which partition holds each key.
        """

    @abstractmethod
    def _forward(self, error: wire.Error) -> None:
        """Forward this gRPC call's request to another node, because the replica on this node could
        not serve it. `error` is that replica's rejection, for example "not the leader".

        The node forwards the request with an embedded kvorum client, which chooses the target node.
        """

    def _is_ready(self, caller: Caller) -> bool:
        return caller.dispatcher.table is not None

    async def _wait_until_ready(self, caller: Caller) -> None:
        await caller.table("the call", self._timeout(self._requester.loop.time()))

    # --- CallHandler ---

    def received(self, message: bytes) -> None:
        """Start serving the call's encoded request `message`. Fail the call if the request is
        invalid or too many requests are in flight.
        """
        requester = self._requester
        try:
            requester.limits.start_call(requester.connection, len(message))
            self._has_share = True
            self._start(message)
        except KvorumError as error:
            self.set_exception(error)

    def half_closed(self) -> None:  # noqa: B027 - optional
        """Do nothing. The gRPC server calls this method when a client ends its stream of request
        messages, which never happens for the unary (single-request) calls that this class serves.
        The method exists only to complete the ``CallHandler`` interface.
        """

    def writable(self) -> None:  # noqa: B027 - optional
        """Handle the notification that the connection can send again. The default does nothing."""

    def cancelled(self) -> None:
        """Stop serving the cancelled gRPC call. A request that was already sent to the cluster
        still counts against the limit on calls in flight until it is answered or times out.
        """
        if self._is_local:
            return
        request = self._request
        if request is not None and not self._is_done and request.carriers:
            now = self._requester.loop.time()
            request.deadline = min(request.deadline, now + CANCELLED_SECONDS)
            return
        self._give_up()
        if self._task is not None:
            self._task.cancel()
        self._release()

    # --- Promise ---

    def done(self) -> bool:
        """Return whether the request has ended, so that its result is no longer needed."""
        return self._is_done

    def set_result(self, response: Message) -> None:
        """Complete the gRPC call by sending `response` to its client."""
        self._release()
        self._call.respond(response.SerializeToString())

    def set_exception(self, error: KvorumError) -> None:
        """End the gRPC call with the status code that corresponds to `error`."""
        self._release()
        self._finish(error)

    # --- LocalRequest ---

    def rejected(self, error: wire.Error) -> None:
        """Handle the rejection of this call's request by the local replica.

        If `error` is a permission error, return it to the gRPC client. Otherwise retry the request,
        possibly on another node.
        """
        self._is_local = False
        try:
            if self._call.is_over:
                self.cancelled()
            elif error.code == wire.PERMISSION_DENIED:  # another attempt would be audited again
                raise from_wire(error)
            else:
                self._forward(error)
        except KvorumError as failure:
            self._give_up()
            self.set_exception(failure)

    def is_overdue(self, now: float) -> bool:
        """Return whether, at time `now`, this gRPC call has waited too long for a response from
        this node's replica.
        """
        call = self._call
        # An overdue request is retried through the node's embedded kvorum client. Stop waiting
        # before the call's deadline, so that this client can still report a timeout with its
        # reason.
        return now > min(call.received_at + WAIT_SECONDS_MAX, call.deadline - 2 * SWEEP_SECONDS)

    # --- Shared steps ---

    def _finish(self, error: KvorumError) -> None:
        self._call.finish(*grpc_failure_of(error))

    def _give_up(self) -> None:
        if self._request is not None and self._caller is not None:
            self._caller.dispatcher.give_up(self._request)

    def _release(self) -> None:
        self._is_done, self._request = True, None
        if self._has_share:
            self._has_share = False
            self._requester.limits.end_call(self._requester.connection)

    def _timeout(self, now: float) -> float:
        deadline = self._call.deadline
        return cluster_timeout(None if deadline == NEVER else deadline - now)

    def _send(self) -> None:
        caller = self._caller = self._requester.caller()
        if self._is_ready(caller):
            self._submit(caller)
        else:
            self._continue_in_task(self._submit_when_ready(caller))

    def _dispatch(self, caller: Caller, request: Request) -> None:
        self._request = request
        caller.submit(request)

    async def _submit_when_ready(self, caller: Caller) -> None:
        await self._wait_until_ready(caller)
        self._submit(caller)

    def _continue_in_task(self, step: Coroutine[None, None, None]) -> None:
        """Continue serving this gRPC call in a new asyncio task, which runs the given coroutine on
        behalf of the call's user.

        Most calls use only callbacks. A call needs a task only if it must await further requests.
        """
        requester = self._requester

        async def run() -> None:
            try:
                with on_behalf_of(requester.origin):
                    await step
            except KvorumError as error:
                self.set_exception(error)
            except Exception:
                self._release()
                raise

        self._task = requester.tasks.start(self._call, run())
        self._task.add_done_callback(lambda _: step.close())  # it may never have started
        # Another user's call may close idle clients before the task starts.
        assert self._caller is not None
        requester.clients.keep_open(self._caller, self._task)


class DirectRead(DirectCall):
    """Serves a gRPC call that reads one key. It reads from a replica on this node if possible, and
    otherwise through the client library.
    """

    def __init__(self, requester: Requester, call: Call) -> None:
        super().__init__(requester, call)
        self._message = b""
        self._query: wire.Query

    @abstractmethod
    def _decoder(self) -> Decoder[Any]:
        """Return the decoder for the cluster's reply to this read. The client library passes the
        decoded value to :meth:`set_result`.
        """

    @abstractmethod
    def _restarted(self) -> "DirectRead":
        """Return a new handler for the same gRPC call, which will read the key again.

        A second read is needed if the result of the first was discarded because the send buffer was
        full.
        """

    @abstractmethod
    def succeeded(self, result: bytes) -> None:
        """Send the gRPC response for a read that this node's replica has served. `result` is the
        replica's serialized ``Result`` message.
        """

    def _read(self, message: bytes, key: bytes, query: wire.Query, is_stale: bool) -> None:
        """Start reading `key` by sending `query` to this node's replica if possible, and otherwise
        through the client library. `message` is the original gRPC request.
        """
        requester = self._requester
        self._message, self._query = message, query
        if requester.origin:
            query.origin = requester.origin
        self._is_local = requester.local.add_query(self, key, query, is_stale, requester.identity)
        if not self._is_local:
            self._send()

    def _submit(self, caller: Caller) -> None:
        query, table = self._query, caller.dispatcher.table
        assert table is not None
        route = caller.route(table, query.get.key, stale=query.consistency == wire.Query.STALE)
        now = self._requester.loop.time()
        timeout = self._timeout(now)
        request = QueryCall(route, query, self._decoder(), self, now + timeout, timeout)
        self._dispatch(caller, request)

    def _respond(self, response: bytes) -> None:
        """Send `response`, the serialized result of a read, to the gRPC client. If the connection
        has too much unsent data, discard `response`, and repeat the read once the connection can
        send.
        """
        call, self._is_local = self._call, False
        if call.is_over or call.can_respond(len(response)):
            self._release()
            call.respond(response)
        else:
            self._is_done, self._request = True, None
            call.wait_for_capacity(len(response))

    def _forward(self, error: wire.Error) -> None:
        self._send()

    def writable(self) -> None:
        """Run the ``Get`` again, now that the connection can send. The first response was discarded
        because the connection's send buffer was full.
        """
        self._release()
        try:
            self._requester.check_credentials("get")
        except KvorumError as error:
            self._finish(error)
            return
        # The client library may still hold this object for the first read, and relies on done() to
        # see that this read has ended. The second read therefore needs a new object.
        retry = self._call.handler = self._restarted()
        self._call.received_at = self._requester.loop.time()
        retry.received(self._message)


class GetCall(DirectRead):
    """Serves one ``Get`` gRPC call."""

    def _start(self, message: bytes) -> None:
        request = parse(api.GetRequest, message, self._requester.limits.config)
        is_stale = request.HasField("max_staleness_ms")
        self._read(message, request.key, get_query(request, is_stale), is_stale)

    def _decoder(self) -> Decoder[Any]:
        return GET

    def _restarted(self) -> DirectRead:
        return GetCall(self._requester, self._call)

    def succeeded(self, result: bytes) -> None:
        """Send the ``Get`` response contained in `result`, the serialized ``Result`` message from
        this node's replica.
        """
        self._respond(payload_of(result))

    def set_result(self, response: Message) -> None:
        """Send `response`, the result of a forwarded ``Get`` request, to the gRPC client."""
        self._respond(response.SerializeToString())


class DirectWrite(DirectCall):
    """Serves a gRPC call with one command. It proposes the command to a replica on this node if
    that is the leader, and otherwise sends it through the client library.
    """

    def __init__(self, requester: Requester, call: Call) -> None:
        super().__init__(requester, call)
        self._batch = wire.CommandBatch()
        self._size_bytes = 0

    @abstractmethod
    def _applied(self, result: bytes) -> None:
        """Send the gRPC response for a write that this node's replica has applied. `result` is the
        replica's serialized ``Result`` message.
        """

    def _write(self, message: bytes, command: wire.Submission) -> None:
        """Send the write `command` to the cluster. The caller must already have added `command` to
        ``self._batch``, as its only element.

        `message` is the serialized gRPC request. Only its size is used.
        """
        self._size_bytes = len(message)
        if self._requester.origin:
            command.origin = self._requester.origin
        self._send()

    def _command_call(self, caller: Caller, group: int, decoder: Decoder[Any]) -> CommandCall:
        now = self._requester.loop.time()
        route, timeout = caller.dispatcher.route(group), self._timeout(now)
        return CommandCall(route, self._batch, decoder, self, now + timeout, timeout)

    def _dispatch(self, caller: Caller, request: Request) -> None:
        assert isinstance(request, CommandCall)
        requester, route = self._requester, request.route
        if self._size_bytes <= LOCAL_WRITE_BYTES_MAX and requester.local.leads(route.group):
            request.sent_at = now = requester.loop.time()
            session = route.session
            # The dispatcher opens a session if there is none.
            if not request.encoded and session and session.usable(now) and session.has_capacity():
                request.encode_with(session)
            if request.encoded:
                self._request, self._is_local = request, True
                requester.local.add_command(self, route.group, request.encoded, requester.identity)
                return
        super()._dispatch(caller, request)

    def succeeded(self, result: bytes) -> None:
        """Record that this node's replica has applied the write, and respond to the gRPC client.
        `result` is the replica's serialized ``Result`` message.
        """
        command, self._is_local = self._request, False
        assert isinstance(command, CommandCall)
        if command.session is not None:
            command.session.answered(command.sequence, command.sent_at)
        self._applied(result)

    def _forward(self, error: wire.Error) -> None:
        command = self._request
        assert isinstance(command, CommandCall)
        assert self._caller is not None
        command.uncertain = error.code == wire.UNCERTAIN
        try:
            if command.session is None:
                # Without a session the client counted as idle, and may have been replaced.
                self._caller = self._requester.caller()
                command.route = self._caller.dispatcher.route(command.route.group)
            self._caller.submit(command)
        except KvorumError as failure:
            if command.uncertain:
                raise UnknownOutcome(
                    "the write may or may not be applied, because it could not be forwarded to the "
                    f"leader: {failure}"
                ) from None
            raise


class WriteCall(DirectWrite):
    """Serves one gRPC write call: ``Put``, ``Delete``, ``Increment``, ``CompareAndSet``
    or ``Txn``.
    """

    def __init__(self, method: WriteMethod, requester: Requester, call: Call) -> None:
        super().__init__(requester, call)
        self._method = method
        self._key: bytes | None = None
        self._has_request_id = False

    def _start(self, message: bytes) -> None:
        request: Any = parse(self._method.request, message, self._requester.limits.config)
        command = self._batch.submissions.add()
        self._key = self._method.fill(command, request)
        if request.request_id:
            self._has_request_id = True
            add_request_id(command, request.request_id)
        self._write(message, command)

    def _is_ready(self, caller: Caller) -> bool:
        lacks_level = self._has_request_id and self._requester.level() < REQUEST_IDS_LEVEL
        return caller.dispatcher.table is not None and not lacks_level

    async def _wait_until_ready(self, caller: Caller) -> None:
        await super()._wait_until_ready(caller)
        if self._is_ready(caller):
            return
        # This node's view of the feature level may be stale, so query the catalog.
        with self._requester.clients.using(self._requester.identity) as client:
            timeout = self._timeout(self._requester.loop.time())
            level = (await client.membership(timeout=timeout)).level
        if level < REQUEST_IDS_LEVEL:
            raise LevelTooLow(
                f"request ids need feature level {REQUEST_IDS_LEVEL}, but this cluster has "
                f"{level}; upgrade all nodes, then run 'kvorum cluster level {REQUEST_IDS_LEVEL}'"
            )

    def _submit(self, caller: Caller) -> None:
        table, key = caller.dispatcher.table, self._key
        assert table is not None
        txn = self._batch.submissions[0].txn if key is None else None
        group = table.group_of(key or b"") if txn is None else table.group_of_txn(txn)
        command = self._command_call(caller, group, self._method.decoder)
        if self._has_request_id:
            command.encode_alone(repeatable=True)
        self._dispatch(caller, command)

    def _applied(self, result: bytes) -> None:
        if self._method.decoder.arm == "txn":
            self.set_result(self._method.decoder.decode(wire.Result.FromString(result)))
        else:
            self._release()
            self._call.respond(payload_of(result))

    def set_result(self, response: Message) -> None:
        """Send `response` to the gRPC client. If it is a ``Txn`` result whose reads were truncated,
        fetch the missing data first.
        """
        request = self._request
        if self._key is None and request is not None and not self._call.is_over:
            assert isinstance(response, wire.TxnResult)
            if has_truncated_reads(self._batch.submissions[0].txn, response):
                self._is_done, self._request = True, None
                self._continue_in_task(self._complete(request.route, response, request.deadline))
                return
        super().set_result(response)

    async def _complete(self, route: Route, response: wire.TxnResult, deadline: float) -> None:
        assert self._caller is not None
        txn = self._batch.submissions[0].txn
        await complete_reads(
            self._caller, route, txn, response, deadline=deadline, bytes_max=TXN_RESULT_BYTES_MAX
        )
        self._release()
        self._call.respond(response.SerializeToString())

    def set_exception(self, error: KvorumError) -> None:
        """End the gRPC call with the status code that corresponds to `error`. If the write's
        outcome is unknown and it has a request id, advise the client to retry with that id.
        """
        if self._has_request_id and isinstance(error, UnknownOutcome) and not self._is_done:
            error = UnknownOutcome(f"{error}; retry it with the same request_id")
        super().set_exception(error)
