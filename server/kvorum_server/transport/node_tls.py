"""TLS as a node has it: its own files, checked at the start, and how it dials other nodes."""

import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from kvorum_proto.net.certificate_names import Names, names_in, node_host
from kvorum_proto.net.tls import ANY_NODE, Tls, TlsError, TlsFiles, reason_of
from kvorum_proto.wire import grpc_stream, stream
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, SpeaksNoTls, Stream, StreamBroken
from kvorum_server.config import Config, ConfigError

AnyStream: TypeAlias = Stream | grpc_stream.GrpcStream
Dial: TypeAlias = Callable[..., Awaitable[AnyStream]]
DIALS: Mapping[str, Dial] = {"frames": stream.dial, "grpc": grpc_stream.dial}
"""By the option ``peer_transport``."""


@dataclass(frozen=True, slots=True)
class NodeDialler:
    """Opens streams to other nodes: over TLS if this node has it.

    ``may_be_plain`` is for a cluster that changes to TLS: nodes that do not speak it yet are
    reached without.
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
        """A stream to whichever node is there. Raises StreamBroken.

        Any node's certificate will do, since addresses change hands; whoever speaks is judged by
        the name in it.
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
            except SpeaksNoTls:
                if not self.may_be_plain:
                    raise
            else:
                serial = opened.names.serial
                if self.is_revoked(serial):
                    await opened.close()
                    raise StreamBroken(f"its certificate {serial} is revoked")
                return opened
        return await dial(address, method, frame_bytes_max=frame_bytes_max, token=token)


def open_tls(config: Config, warn: Callable[[str], object]) -> Tls | None:
    """What the options say; None without TLS. Raises ConfigError when no other node would take it.

    ``warn`` hears of files that cannot be used later on.
    """
    if not config.tls_certificate:
        return None

    def check(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
        try:
            names = _names_as_seen(client, server)
        except ssl.SSLError as error:
            raise TlsError(
                f"no node would take {config.tls_certificate}, judged by {config.tls_ca}: "
                f"{reason_of(error)}"
            ) from None
        if names.node != config.name:
            raise TlsError(
                f"{config.tls_certificate} is not the certificate of {config.name}: it needs the "
                f"DNS name {node_host(config.name)}; KVORUM_TLS_CERTIFICATE, which clients use as "
                "well, counts before the configuration file"
            )

    try:
        return Tls(TlsFiles(config.tls_ca, config.tls_certificate, config.tls_key), warn, check)
    except TlsError as error:
        raise ConfigError(str(error)) from None


def _names_as_seen(dialling: ssl.SSLContext, dialled: ssl.SSLContext) -> Names:
    """Whom the certificate names for other nodes, from a handshake of this node with itself.

    Raises SSLError.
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
    return names_in(client.getpeercert())
