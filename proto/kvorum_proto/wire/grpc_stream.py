"""Two-way message streams over gRPC, for networks that allow only HTTP/2, such as service meshes.

They are an alternative to the default TCP streams in ``stream.py``, which are faster. Both behave
the same, except that with gRPC the connecting side cannot send a reason when it ends a stream.
"""

import asyncio
import contextlib
import ssl
from typing import Any

import grpc
import grpc.aio

from kvorum_proto.net.certificate_names import Names, node_host
from kvorum_proto.net.tls import ANY_NODE, TLS_REQUIRED, Tls
from kvorum_proto.wire.rules import TOKEN_EXPIRED
from kvorum_proto.wire.stream import (
    CONNECT_SECONDS_MAX,
    LEAVE_SECONDS_MAX,
    TLS_SECONDS_MAX,
    StreamBroken,
    names_at,
    speaks_tls,
)
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX as MESSAGE_BYTES_MAX

SERVICE = "/kvorum.v1."
OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # otherwise gRPC waits a minute for a ping's response
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)
"""The gRPC channel options for a stream.

The local subchannel pool gives each stream its own connection. The keepalive timeouts are similar
to those in ``stream.py``. Proxy environment variables such as ``http_proxy`` are ignored.
"""

CONNECTION_LOST_STATUSES = (
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
)
"""The statuses that gRPC or a proxy generates when the connection is lost."""

type Call = grpc.aio.StreamStreamCall[Any, Any]
type ChannelOptions = tuple[tuple[str, str | int], ...]


class GrpcStream:
    """The client side of a gRPC stream. One task may read while another writes."""

    def __init__(self, channel: grpc.aio.Channel, call: Call, names: Names) -> None:
        self.names = names
        """The names in the peer's certificate. Set only if the server name was ANY_NODE."""
        self._channel = channel
        self._call = call

    async def read(self) -> bytes | None:
        """Return the next frame, or None after a clean end. Raise StreamBroken on failure."""
        try:
            frame = await self._call.read()
        except grpc.RpcError, asyncio.InvalidStateError:
            raise await self._reason() from None
        if isinstance(frame, bytes):
            return frame
        if await self._call.code() is not grpc.StatusCode.OK:
            raise await self._reason()
        return None

    async def write(self, frame: bytes) -> None:
        """Send a frame, waiting under backpressure. Raise StreamBroken if the RPC has ended."""
        try:
            await self._call.write(frame)
        except grpc.RpcError, asyncio.InvalidStateError:
            raise await self._reason() from None

    async def _reason(self) -> StreamBroken:
        if not self._call.done():
            return StreamBroken("the stream is closed")
        code = await self._call.code()
        details = await self._call.details()
        # The client recognizes an expired token by its error message, so keep that message.
        if code in CONNECTION_LOST_STATUSES and TOKEN_EXPIRED not in str(details):
            return StreamBroken("connection closed")
        return StreamBroken(str(details or code.name.lower()), code.name)

    async def leave(self, status: str = "", reason: str = "") -> None:
        """Half-close the stream, wait briefly for the peer to finish, and close the connection."""
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError, TimeoutError):
            async with asyncio.timeout(LEAVE_SECONDS_MAX):
                await self._call.done_writing()
                while isinstance(await self._call.read(), bytes):
                    pass
        await self.close()

    async def close(self) -> None:
        """Close the connection and discard data in flight. Idempotent."""
        self._call.cancel()
        await self._channel.close(None)


async def dial(
    address: str,
    method: str,
    *,
    frame_bytes_max: int = MESSAGE_BYTES_MAX,
    tls: Tls | None = None,
    server_name: str = "",
    token: str = "",
) -> GrpcStream:
    """Open a gRPC stream to `address` (``host:port``) for an RPC method such as ``KV/Session``.

    The caller must close the stream. `tls`, `server_name` and `token` are as in ``stream.dial``.
    Raise StreamBroken on failure, at the latest after CONNECT_SECONDS_MAX (TLS_SECONDS_MAX with
    `tls`).
    """
    try:
        async with asyncio.timeout(CONNECT_SECONDS_MAX if tls is None else TLS_SECONDS_MAX):
            channel, names = await _open(address, frame_bytes_max, tls, server_name)
    except TimeoutError:
        raise StreamBroken("connection timed out: the node did not answer in time") from None
    metadata = (("authorization", f"Bearer {token}"),) if token else None
    call = channel.stream_stream(SERVICE + method, None, None)(None, metadata=metadata)
    return GrpcStream(channel, call, names)


async def _open(
    address: str, frame_bytes_max: int, tls: Tls | None, server_name: str
) -> tuple[grpc.aio.Channel, Names]:
    """Return a channel to `address`, and the server's names if `server_name` is ANY_NODE."""
    names = Names()
    if tls is not None and server_name == ANY_NODE:  # gRPC requires a specific server name
        names = await names_at(address, tls, server_name)
        server_name = node_host(names.node)
    options = (
        *OPTIONS,
        ("grpc.max_receive_message_length", frame_bytes_max),
        ("grpc.max_send_message_length", frame_bytes_max),
    )
    return await open_channel(address, tls, options, server_name), names


async def open_channel(
    address: str, tls: Tls | None, options: ChannelOptions, server_name: str = ""
) -> grpc.aio.Channel:
    """Return a connected gRPC channel to `address` (``host:port``). Raise StreamBroken if the
    connection fails. The caller must limit the time that this takes, and close the channel.
    """
    channel = _channel(address, options, tls, server_name)
    try:
        await _connected(channel)
    except BaseException as error:
        await channel.close(None)
        if isinstance(error, StreamBroken):
            await _explain(address, tls, server_name)
        raise
    return channel


async def _explain(address: str, tls: Tls | None, server_name: str) -> None:
    """Probe `address` after a failed connection attempt, and raise StreamBroken if the cause is a
    TLS problem. gRPC itself does not report that cause.
    """
    if tls is not None:
        await names_at(address, tls, server_name)
    elif await speaks_tls(address):
        raise StreamBroken(TLS_REQUIRED)


def _channel(
    address: str, options: ChannelOptions, tls: Tls | None, server_name: str
) -> grpc.aio.Channel:
    if tls is None:
        return grpc.aio.insecure_channel(address, options=options)
    if server_name:
        options = (*options, ("grpc.ssl_target_name_override", server_name))
    return grpc.aio.secure_channel(address, _credentials(tls), options=options)


def _credentials(tls: Tls) -> grpc.ChannelCredentials:
    known = tls.client().get_ca_certs(binary_form=True)
    authorities = "".join(map(ssl.DER_cert_to_PEM_cert, known)).encode()
    certificate, key = tls.certificate_and_key()
    return grpc.ssl_channel_credentials(authorities or None, key or None, certificate or None)


async def _connected(channel: grpc.aio.Channel) -> None:
    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            raise StreamBroken("cannot establish a gRPC connection")
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)
