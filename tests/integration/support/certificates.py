"""Nodes and clients that authenticate with certificates."""

from pathlib import Path
from typing import Any

from kvorum import (
    TLS,
    AsyncClient,
    KvorumError,
    Transport,
)
from kvorum_cli.certificates import Certificate, read_certificates
from kvorum_proto.net.tls import TlsFiles
from tests.kit.certificates import Authority
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    NodeProcess,
    eventually,
)
from tests.kit.guarded import GuardedCluster


def serial_of(path: str | Path) -> str:
    return Certificate.of(read_certificates(Path(path))[0]).serial


def client_with(files: TlsFiles, endpoints: str, transport: Transport = "frames") -> AsyncClient:
    tls = TLS(files.ca, files.certificate, files.key)
    return AsyncClient(endpoints, tls=tls, transport=transport, timeout=WAIT_TIMEOUT_SECONDS)


async def expect_status_error(files: TlsFiles, node: NodeProcess, text: str) -> KvorumError:
    """Wait until a node rejects a certificate with an error that contains `text`."""
    errors: list[KvorumError] = []

    async def is_rejected() -> bool:
        async with client_with(files, node.address) as client:
            try:
                await client.status(node.address)
            except KvorumError as error:
                errors.append(error)
        return bool(errors) and text in str(errors[-1])

    await eventually(is_rejected, f"{node.name} reports {text!r}")
    return errors[-1]


def with_certificate(cluster: GuardedCluster, owner: str, **options: Any) -> AsyncClient:
    files = cluster.authority.user(owner)
    tls = TLS(files.ca, files.certificate, files.key)
    return AsyncClient(cluster.endpoints, tls=tls, timeout=WAIT_TIMEOUT_SECONDS, **options)


def flags(authority: Authority, name: str) -> list[str]:
    """Issue a certificate for the node `name` and return its TLS options."""
    files = authority.node(name)
    return ["--tls-certificate", files.certificate, "--tls-key", files.key, "--tls-ca", files.ca]


def security(authority: Authority) -> TLS:
    """Issue a user certificate and return the client's TLS settings."""
    files = authority.user("ann")
    return TLS(files.ca, files.certificate, files.key)
