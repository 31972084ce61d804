"""gRPC calls to an etcd cluster, with failover between its endpoints and password login."""

import asyncio
import itertools
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import Interrupted, Invalid, LeaseMissing, Rejected
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.grpc_stream import CONNECTION_LOST_STATUSES, open_channel
from kvorum_proto.wire.stream import StreamBroken

Metadata = tuple[tuple[str, str], ...]

CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.keepalive_time_ms", 6_000),  # etcd disconnects clients that ping every 5 s or faster
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),  # otherwise gRPC waits a minute for a ping's response
    ("grpc.http2.max_pings_without_data", 0),  # an idle watch sends no data
    ("grpc.enable_http_proxy", 0),
)
RETRY_SECONDS = 0.1
RETRIED_STATUSES = (*CONNECTION_LOST_STATUSES, grpc.StatusCode.DEADLINE_EXCEEDED)
RETRIED_PHRASES = (
    "too many requests",
    "invalid auth token",
    "revision of auth store is old",
    "rpc not supported for learner",
)
LOGIN_PHRASES = ("user name is empty", "authentication failed", "permission denied")


class EtcdConnection:
    """Sends all calls to one endpoint until a call fails, and then moves on to the next."""

    def __init__(self, side: Side) -> None:
        self._side = side
        self._tls = Tls(side.tls) if side.tls else None
        if self._tls:  # for the handshake that diagnoses a failed connection
            self._tls.client().set_alpn_protocols(["h2"])
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._rotation = itertools.cycle(side.endpoints)
        self._connecting = asyncio.Lock()
        self._token: str | None = None
        """None before the login, and "" if the cluster has auth disabled."""
        self.endpoint = next(self._rotation)
        self.cluster_id = 0
        """The id in the first response, or 0 until then. All later responses must have the same."""

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close(None)

    async def call(self, method: str, request: Any, response: Any) -> Any:
        """Send `request` to a method such as ``KV/Range``, and return a message of the class
        `response`. The request may be sent more than once.
        """

        async def attempt(channel: grpc.aio.Channel, metadata: Metadata) -> Any:
            return self._checked(await self._send(channel, metadata, method, request, response))

        return await self._with_failover(attempt)

    async def watch(self, requests: AsyncIterator[bytes]) -> AsyncGenerator[Any]:
        """Open an etcd Watch stream, send `requests` on it, and yield the responses.

        The iteration ends without an error if the stream breaks, or if this connection fails over
        to another endpoint. The caller must then open a new stream.
        """

        async def attempt(channel: grpc.aio.Channel, metadata: Metadata) -> tuple[str, Any]:
            method: Any = channel.stream_stream(
                "/etcdserverpb.Watch/Watch", None, etcd.WatchResponse.FromString
            )
            return self.endpoint, method(requests, metadata=metadata)

        endpoint, stream = await self._with_failover(attempt)
        try:
            async for response in stream:
                # The caller handles a cancellation that is due to a compaction.
                if response.canceled and not response.compact_revision:
                    self._handle_failure(endpoint, None, response.cancel_reason)
                    return
                yield self._checked(response)
                if endpoint != self.endpoint:
                    return
        except grpc.aio.AioRpcError as error:
            self._handle_failure(endpoint, error.code(), error.details() or "")
        finally:
            stream.cancel()

    async def _with_failover[T](
        self, attempt: Callable[[grpc.aio.Channel, Metadata], Awaitable[T]]
    ) -> T:
        """Call `attempt`, and retry it on the next endpoint after a temporary failure.

        Raise `Interrupted` after the timeout, but only after at least two tries per endpoint.
        """
        side = self._side
        reasons = {}
        deadline = time.monotonic() + side.timeout
        attempts = 0
        while attempts < 2 * len(side.endpoints) or time.monotonic() < deadline:
            endpoint = self.endpoint
            attempts += 1
            try:
                return await attempt(*await self._prepare(endpoint))
            except (StreamBroken, TimeoutError) as broken:
                reasons[endpoint] = str(broken) or "did not respond in time"
                self._leave(endpoint)
            except grpc.aio.AioRpcError as error:
                reasons[endpoint] = error.details() or error.code().name
                self._handle_failure(endpoint, error.code(), reasons[endpoint])
            await asyncio.sleep(RETRY_SECONDS)
        listed = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in reasons.items())
        raise Interrupted(
            f"the {side.name} is unavailable ({listed}); check that it is running, and check its "
            f"URLs (http:// or https://) and {side.tls_options}"
        )

    async def _prepare(self, endpoint: str) -> tuple[grpc.aio.Channel, Metadata]:
        """Connect to `endpoint` and log in, unless that has already happened."""
        async with self._connecting:
            if endpoint not in self._channels:
                async with asyncio.timeout(self._side.timeout):
                    channel = await open_channel(endpoint, self._tls, CHANNEL_OPTIONS)
                self._channels[endpoint] = channel
            channel = self._channels[endpoint]
            if self._token is None and self._side.user:
                self._token = await self._log_in(channel)
        # With hasleader, a member that is cut off from its cluster ends the watch.
        metadata: Metadata = (("hasleader", "true"),)
        if self._token:
            metadata += (("token", self._token),)
        return channel, metadata

    async def _log_in(self, channel: grpc.aio.Channel) -> str:
        request = etcd.AuthenticateRequest(name=self._side.user, password=self._side.password)
        try:
            response = await self._send(
                channel, (), "Auth/Authenticate", request, etcd.AuthenticateResponse
            )
        except grpc.aio.AioRpcError as error:
            if "authentication is not enabled" not in (error.details() or ""):
                raise
            return ""
        return str(response.token)

    async def _send(
        self, channel: grpc.aio.Channel, metadata: Metadata, method: str, request: Any, kind: Any
    ) -> Any:
        # LeaseKeepAlive is a streaming method, but it works too: on the wire, a unary call is a
        # stream of one message.
        send: Any = channel.unary_unary(f"/etcdserverpb.{method}", None, kind.FromString)
        return await send(
            request.SerializeToString(), metadata=metadata, timeout=self._side.timeout
        )

    def _checked(self, response: Any) -> Any:
        cluster_id = response.header.cluster_id
        if self.cluster_id and cluster_id and cluster_id != self.cluster_id:
            raise Rejected(
                f"{self.endpoint} belongs to cluster {cluster_id:x}, but the {self._side.name} is "
                f"cluster {self.cluster_id:x}; list only the endpoints of one cluster"
            )
        self.cluster_id = self.cluster_id or cluster_id
        return response

    def _leave(self, endpoint: str) -> None:
        if endpoint == self.endpoint:  # concurrent calls fail together, but rotate only once
            self.endpoint = next(self._rotation)
            self._token = None

    def _handle_failure(self, endpoint: str, status: grpc.StatusCode | None, text: str) -> None:
        """Switch to the next endpoint if a retry can help, or else raise."""
        side = self._side
        line = f"the {side.name} rejected a request: {text}"
        if any(phrase in text for phrase in LOGIN_PHRASES):
            raise Rejected(
                f"the {side.name} rejected a request: {text}; check {side.login_options}, and the "
                "user's permissions"
            )
        # A full database has the same status as a message that is too large.
        is_too_large = status is grpc.StatusCode.RESOURCE_EXHAUSTED and "space exceeded" not in text
        if status in RETRIED_STATUSES or any(phrase in text for phrase in RETRIED_PHRASES):
            self._leave(endpoint)
        elif "required revision" in text:
            raise Interrupted(
                f"the {side.name} no longer has the revision that the mirror was reading, "
                "probably because its history was compacted; "
                "the copy must start again"
            )
        elif "requested lease not found" in text:
            raise LeaseMissing(line)
        elif status is grpc.StatusCode.UNIMPLEMENTED:
            raise Rejected(f"{endpoint} does not serve etcd's API; use a client port of etcd 3.4+")
        elif status is grpc.StatusCode.INVALID_ARGUMENT or is_too_large:
            raise Invalid(line)
        else:
            raise Rejected(line)
