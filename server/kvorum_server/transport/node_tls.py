"""TLS for a node: validating its certificate files at startup, and dialling other nodes."""

import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from kvorum_proto.net.certificate_names import Names, names_in, node_host
from kvorum_proto.net.tls import ANY_NODE, Tls, TlsError, TlsFiles, reason_of
from kvorum_proto.wire import stream
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, StreamBroken, TlsNotSupported
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config


@runtime_checkable
class AnyStream(Protocol):
    """A stream that this node has opened: a ``Stream`` or a ``GrpcStream``."""

    @property
    def names(self) -> Names: ...

    async def read(self) -> bytes | None: ...

    async def write(self, frame: bytes) -> None: ...

    async def leave(self, status: str = "", reason: str = "") -> None: ...

    async def close(self) -> None: ...


async def _dial_grpc(address: str, method: str, **options: Any) -> AnyStream:
    from kvorum_proto.wire import grpc_stream  # most nodes never need grpcio

    return await grpc_stream.dial(address, method, **options)


type Dial = Callable[..., Awaitable[AnyStream]]
DIALS: Mapping[str, Dial] = {"frames": stream.dial, "grpc": _dial_grpc}
"""The function that opens a stream, for each value of the option ``peer_transport``."""


@dataclass(frozen=True, slots=True)
class NodeDialler:
    """Opens streams to other nodes, over TLS if this node has it configured.

    ``may_be_plain`` allows a plaintext fallback while a cluster migrates to TLS.
    """

    tls: Tls | None = None
    may_be_plain: bool = False
    is_revoked: Callable[[str], bool] = lambda _: False
    """Whether the certificate with this serial number is revoked."""

    async def open(
        self,
        address: str,
        method: str,
        *,
        transport: str = "frames",
        frame_bytes_max: int = MESSAGE_BYTES_MAX,
        token: str = "",
    ) -> AnyStream:
        """Open a stream that calls `method` on the node at `address`. Raise StreamBroken if the
        connection cannot be established.

        With TLS, the peer must present a valid node certificate from a trusted CA. The name in the
        certificate is not compared with `address`, because an address can be reassigned to another
        node. A caller that expects a specific node must check that name itself.
        """
        dial = DIALS[transport]
        if self.tls is not None:
            try:
                opened = await dial(
                    address,
                    method,
                    frame_bytes_max=frame_bytes_max,
                    tls=self.tls,
                    server_name=ANY_NODE,
                    token=token,
                )
            except TlsNotSupported:
                if not self.may_be_plain:
                    raise
            else:
                serial = opened.names.serial
                if self.is_revoked(serial):
                    await opened.close()
                    raise StreamBroken(
                        f"the peer's certificate {serial} is revoked; give that node a new "
                        "certificate"
                    )
                return opened
        return await dial(address, method, frame_bytes_max=frame_bytes_max, token=token)


def open_tls(config: Config, warn: Callable[[str], object]) -> Tls | None:
    """Load the configured TLS files, or return None if TLS is off.

    Raise ConfigError if other nodes would reject the certificate. `warn` is called if a later
    reload fails.
    """
    if not config.tls_certificate:
        return None

    def check(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
        try:
            certificate = _own_certificate(client, server)
        except ssl.SSLError as error:
            raise TlsError(
                f"other nodes would reject {config.tls_certificate} when verifying it against "
                f"{config.tls_ca}: {reason_of(error)}; if this is not the file that you "
                "configured, unset the environment variable KVORUM_TLS_CERTIFICATE"
            ) from None
        if names_in(certificate).node != config.name:
            if ("DNS", node_host(config.name)) in certificate.get("subjectAltName", ()):
                raise TlsError(
                    f"{config.tls_certificate} has the DNS names of several nodes, but only the "
                    f"first one identifies a node; create a certificate for {config.name} alone"
                )
            raise TlsError(
                f"{config.tls_certificate} is not the certificate of {config.name}: it needs the "
                f"DNS name {node_host(config.name)}; set tls_certificate to this node's "
                "certificate, and check that the environment variable KVORUM_TLS_CERTIFICATE "
                "does not override that option"
            )

    try:
        return Tls(TlsFiles(config.tls_ca, config.tls_certificate, config.tls_key), warn, check)
    except TlsError as error:
        raise ConfigError(str(error)) from None


def _own_certificate(dialling: ssl.SSLContext, dialled: ssl.SSLContext) -> Mapping[str, Any]:
    """Return this node's certificate, as other nodes see it.

    The node performs an in-memory handshake with itself, and raises SSLError if that fails.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dialling.wrap_bio(to_client, to_server)
    server = dialled.wrap_bio(to_server, to_client, server_side=True)
    waiting = [client, server]
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                continue
    return client.getpeercert() or {}
