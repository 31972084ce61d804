"""Handlers of Cluster.Relay and Peer.Relay. ``kvorum_proto/wire/relay.py`` has the handshake.

The relaying node copies frames without parsing them. The member authorizes the client's own
credentials, so the node's certificate grants the client nothing.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NoReturn

from google.protobuf.message import DecodeError

from kvorum_proto.cluster_pb2 import RelayRequest
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.peer_pb2 import RelayedCall
from kvorum_proto.text.shorten import shorten
from kvorum_proto.wire.relay import (
    ACCEPTED,
    PEER_RELAY,
    RELAY,
    RELAYED_METHODS,
    STREAM_METHODS,
)
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.api.native.client_streams import ClientStreams, TooManyStreams
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.transport.call_guard import CallGuard, status_of
from kvorum_server.transport.context import ServicerContext, Transport
from kvorum_server.transport.framed_calls import Handler
from kvorum_server.transport.node_tls import NodeDialler
from kvorum_server.transport.open_files import FileBudget
from kvorum_server.transport.rejections import Limit, Rejections
from kvorum_server.transport.remote_caller import NO_NAMES, RemoteCaller
from kvorum_server.transport.status import Status
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.waiting import wait_for_any

REQUEST_BYTES_MAX = 4096


class RelayService:
    """Serves both ends of a relay. `handlers` serve the relayed methods."""

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        clients: ClientStreams,
        directory: ClusterView,
        guard: CallGuard,
        tls_policy: TlsPolicy,
        dialler: NodeDialler,
        rejections: Rejections,
    ) -> None:
        self.handlers: dict[str, Handler] = {
            **handlers,
            RELAY: self._relay,
            PEER_RELAY: self._accept,
        }
        self._clients = clients
        self._directory = directory
        self._guard = guard
        self._tls_policy = tls_policy
        self._dialler = dialler
        self._rejections = rejections
        self._files = 0
        self._files_max = FileBudget.of(clients.config).relays

    async def _relay(self, context: ServicerContext) -> None:
        """Serve a client's call here if it names this node, or else through the named member."""
        request = await _read_request(context, RelayRequest)
        caller = context.caller
        hello = self._clients.hello()
        if request.address and request.address == hello.address:
            await self._serve(context, request.method, caller)
            return
        members = self._directory.addresses().values()
        names = [name for name, address in members if address == request.address]
        if not names:
            reason = f"{shorten(request.address)!r} is not the address of a member of this cluster"
            await context.abort(Status.NOT_FOUND, reason)
        call = RelayedCall(
            cluster_id=hello.cluster_id,
            method=request.method,
            origin=caller.address,
            encrypted=caller.is_encrypted,
            user=caller.names.user,
            serial=caller.names.serial,
            token=caller.token,
        )
        number = self._clients.open(caller)
        try:
            # The relay counts towards the limits on client streams.
            self._clients.greet(number, self._guard.identity(caller))
            async with self._file(context):
                await self._forward(context, request.address, names, call)
        except TooManyStreams as error:
            self._rejections.add(Limit.CLIENT_STREAMS)
            await context.abort(Status.RESOURCE_EXHAUSTED, str(error))
        except StreamBroken as broken:
            # The default is not UNAVAILABLE, which gRPC clients would mistake for the loss of this
            # node.
            await context.abort(Status.__members__.get(broken.status, Status.ABORTED), str(broken))
        finally:
            self._clients.close(number)

    async def _forward(
        self, context: ServicerContext, address: str, names: list[str], call: RelayedCall
    ) -> None:
        """Copy frames between the client and the node at `address`, until either ends its stream.
        If that node has a certificate, it must be for one of the members `names`.
        """
        transport = self._clients.config.peer_transport
        member = await self._dialler.open(address, PEER_RELAY, transport=transport)
        copies: list[asyncio.Task[None]] = []
        try:
            if member.names.node and member.names.node not in names:
                raise StreamBroken(f"currently leads to {member.names.node}, not to {names[0]}")
            if call.encrypted and not member.names.node:
                raise StreamBroken("does not use TLS, so a TLS connection is not relayed to it")
            await member.write(call.SerializeToString())
            copies = [
                asyncio.ensure_future(_copy(member, context)),
                asyncio.ensure_future(_copy(context, member)),
            ]
            await wait_for_any(*copies)
            next(copy for copy in copies if copy.done()).result()  # raises its error, if any
        finally:
            for copy in copies:
                copy.cancel()
            # The loss of the client cancels this task, possibly while it waits here.
            await asyncio.shield(asyncio.gather(member.close(), *copies, return_exceptions=True))

    async def _accept(self, context: ServicerContext) -> None:
        """Serve a call that another node relays, with the credentials of its client."""
        call = await _read_request(context, RelayedCall)
        relay = context.caller
        members = [name for name, _ in self._directory.addresses().values()]
        is_certified = relay.names.node in members
        is_foreign = call.cluster_id != self._clients.hello().cluster_id
        has_wrong_certificate = relay.is_encrypted and not is_certified
        if is_foreign or has_wrong_certificate:
            reason = "the relaying node is not a member of this node's cluster"
            await context.abort(Status.FAILED_PRECONDITION, reason)
        # Without TLS any client can claim to be a node. The user and the serial number in `call`
        # are therefore trusted only if the sender has a member's certificate.
        caller = RemoteCaller(
            shorten(call.origin),
            is_encrypted=is_certified and call.encrypted,
            names=Names(user=call.user, serial=call.serial) if is_certified else NO_NAMES,
            token=call.token,
            via=relay.address,
        )
        async with self._file(context):
            await self._serve(context, call.method, caller)

    async def _serve(self, context: ServicerContext, method: str, caller: RemoteCaller) -> None:
        """Check and serve `method` as if `caller` had called it on its own connection."""
        if reason := self._tls_policy.rejection_reason(caller, method):
            self._tls_policy.rejected(caller, method, reason)
            await context.abort(Status.UNAUTHENTICATED, reason)
        if error := self._guard.authorize(method, caller):
            await context.abort(status_of(error), error.message)
        await context.write(ACCEPTED)
        # `_Relayed` rechecks the caller's access. A stream from a directly connected client does
        # that itself, and is faster without the wrapper.
        if caller.via or method not in STREAM_METHODS:
            context = _Relayed(context, method, caller, self._guard, self._tls_policy.is_revoked)
        await self.handlers[method](context)

    @contextlib.asynccontextmanager
    async def _file(self, context: ServicerContext) -> AsyncIterator[None]:
        """Count the file descriptor of a relay's connection between two nodes, which the limit on
        client connections does not cover. Abort the call if there are too many.
        """
        if self._files >= self._files_max:
            self._rejections.add(Limit.OPEN_FILES)
            await context.abort(
                Status.RESOURCE_EXHAUSTED,
                f"the node has reached its limit of {self._files_max} relayed connections; "
                "raise its limit on open files",
            )
        self._files += 1
        try:
            yield
        finally:
            self._files -= 1


class _Relayed:
    """The call inside a relay stream. It ends when `caller` loses its access."""

    def __init__(
        self,
        context: ServicerContext,
        method: str,
        caller: RemoteCaller,
        guard: CallGuard,
        is_revoked: Callable[[str], bool],
    ) -> None:
        self.caller = caller
        self._context = context
        self._method = method
        self._guard = guard
        self._is_revoked = is_revoked

    async def read(self) -> object:
        frame = await self._context.read()
        self._check_certificate()
        if self._method in STREAM_METHODS:
            return frame  # a stream rechecks its token and user itself
        if error := self._guard.authorize(self._method, self.caller, is_recheck=True):
            await self.abort(status_of(error), error.message)
        return frame

    async def write(self, frame: bytes, /) -> None:
        self._check_certificate()
        await self._context.write(frame)

    async def abort(self, code: Status, details: str, /) -> NoReturn:
        await self._context.abort(code, details)

    def _check_certificate(self) -> None:
        # The relaying node closes the connection too, but it may learn of the revocation later.
        if self._is_revoked(self.caller.names.serial):
            raise StreamBroken("the certificate is revoked")


async def _copy(source: Transport, destination: Transport) -> None:
    while isinstance(frame := await source.read(), bytes):
        await destination.write(frame)


async def _read_request[M: (RelayRequest, RelayedCall)](
    context: ServicerContext, kind: type[M]
) -> M:
    frame = await context.read()
    reason = f"the request is not a valid {kind.__name__} message"
    if isinstance(frame, bytes) and len(frame) > REQUEST_BYTES_MAX:
        reason = f"the request has {len(frame)} bytes; the limit is {REQUEST_BYTES_MAX}"
    elif isinstance(frame, bytes):
        with contextlib.suppress(DecodeError):
            request = kind.FromString(frame)
            if request.method in RELAYED_METHODS:
                return request
            reason = f"the method {shorten(request.method)!r} cannot be relayed; call it directly"
    return await context.abort(Status.INVALID_ARGUMENT, reason)
