"""Tests for a client's TLS configuration and its certificate error messages."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from kvorum import TLS, AsyncClient, Client, InvalidRequest, Unavailable
from kvorum._io.channel import request
from kvorum._io.connector import Connector, Security, tls_of
from kvorum_cli.certificates import make_ca, make_node, make_user
from kvorum_proto.net.endpoints import Answer, DnsName, Record
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_proto.wire.stream import ANSWER, HEAD, StreamBroken

LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
OTHER_HOST = "127.0.0.2"
"""A loopback address that certificates do not include by default."""


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates")
    make_ca(directory, now=LONG_AGO, days=36_500)
    make_node(directory, "n1", ["kvorum.example", "db1.example"])
    make_node(directory, "old", [OTHER_HOST], days=1, now=LONG_AGO)
    make_user(directory, "ann")
    make_ca(directory / "other")
    return directory


def files_of(directory: Path, name: str) -> TlsFiles:
    return TlsFiles(*(str(directory / file) for file in ("ca.pem", f"{name}.pem", f"{name}.key")))


@asynccontextmanager
async def answering(
    files: TlsFiles | None, host: str, answer: bytes = ANSWER + HEAD.pack(2) + b"ok"
) -> AsyncIterator[tuple[str, list[bytes]]]:
    """Run a server that sends `answer` on every stream, over TLS if `files` is given.

    Yield its address and the list of received preambles.
    """
    preambles: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        preambles.append(await reader.readline())
        writer.write(answer)
        await reader.read()
        writer.close()

    context = Tls(files).server() if files is not None else None
    server = await asyncio.start_server(serve, host, 0, ssl=context)
    try:
        yield f"{host}:{server.sockets[0].getsockname()[1]}", preambles
    finally:
        server.close()


async def test_request_uses_tls(certificates: Path) -> None:
    connector = Connector(tls=Tls(files_of(certificates, "ann")))
    async with answering(files_of(certificates, "n1"), "127.0.0.1") as (address, preambles):
        assert await request(connector, address, "Cluster/Status", b"", 5) == b"ok"
        assert preambles == [b"kvorum/1 Cluster/Status\n"]


@pytest.mark.parametrize(
    ("certificate", "ca", "message"),
    [
        (
            "n1",
            "other/ca.pem",
            "is signed by an unknown CA: KVORUM_TLS_CA must name the CA of this",
        ),
        (
            "n1",
            "ca.pem",
            "is not valid for this host name: use a name that it lists, or create one with",
        ),
        ("old", "ca.pem", "has expired: 'kvorum cert node NAME --force' creates a new one"),
        (
            "",
            "ca.pem",
            "the node does not use TLS: start it with a certificate, or unset KVORUM_TLS",
        ),
    ],
)
async def test_tls_error_states_cause_and_remedy(
    certificates: Path, certificate: str, ca: str, message: str
) -> None:
    files = files_of(certificates, certificate) if certificate else None
    async with (
        answering(files, OTHER_HOST) as (address, _),
        AsyncClient(address, tls=certificates / ca if ca else False) as kv,
    ):
        with pytest.raises(Unavailable, match=re.escape(message)):
            await kv.status(address)
        with pytest.raises(Unavailable, match=re.escape(message)):
            await kv.get("key", timeout=1)


async def test_plaintext_client_gets_tls_required_error() -> None:
    async with (
        answering(None, "127.0.0.1", b"\x15\x03\x01\x00\x02\x02\x46") as (address, _),
        AsyncClient(address, tls=False) as kv,
    ):
        with pytest.raises(
            Unavailable, match="the node requires TLS: set KVORUM_TLS_CA to the file of its CA"
        ):
            await kv.status(address)


async def test_certificate_may_match_dns_discovery_name(certificates: Path) -> None:
    connector = Connector(tls=Tls(files_of(certificates, "ann")))
    async with answering(files_of(certificates, "n1"), OTHER_HOST) as (address, _):

        async def lookup(_: DnsName) -> Answer:
            return Answer((Record(address, target="db1.example"),), 60)

        with pytest.raises(StreamBroken, match="is not valid for this host name"):
            await connector(address, "Cluster/Status")
        for name in ("kvorum.example", "_kvorum._tcp.kvorum.example", "elsewhere.example"):
            assert await connector.look_up(DnsName("srv", name), lookup) == await lookup(
                DnsName("srv", name)
            )
            assert await request(connector, address, "Cluster/Status", b"", 5) == b"ok"


async def test_srv_target_is_not_trusted_with_system_cas(certificates: Path) -> None:
    """A forged DNS response could name an attacker's host that has a valid certificate."""
    connector = Connector(tls=Tls(TlsFiles()))
    record = Record("10.0.0.7:7400", target="evil.example")

    async def lookup(_: DnsName) -> Answer:
        return Answer((record,), 60)

    await connector.look_up(DnsName("srv", "_kvorum._tcp.kvorum.example"), lookup)
    assert connector.names_of(record.address) == ("kvorum.example", "")
    await connector.look_up(DnsName("srv", "_kvorum._tcp"), lookup)
    assert connector.names_of(record.address) == ("",)


def test_tls_settings_come_from_argument_or_environment(certificates: Path) -> None:
    ca, certificate, key = (str(certificates / name) for name in ("ca.pem", "ann.pem", "ann.key"))
    variables = {
        "KVORUM_TLS_CA": ca,
        "KVORUM_TLS_CERTIFICATE": certificate,
        "KVORUM_TLS_KEY": key,
    }
    whole = TlsFiles(ca, certificate, key)

    def files(choice: Security, environment: dict[str, str]) -> TlsFiles | None:
        tls = tls_of(choice, environment)
        return tls.files if tls else None

    assert files(None, {}) is None
    assert files(None, {"KVORUM_TLS_CA": ""}) is None
    assert files(None, variables) == whole
    assert files(False, variables) is None
    assert files(True, variables) == TlsFiles()
    assert files(certificates / "ca.pem", {}) == files(ca, variables) == TlsFiles(ca)
    assert files(TLS(ca, certificate, key), {}) == whole


@pytest.mark.parametrize(
    ("tls", "message"),
    [
        ("", "tls is an empty string; give the path of a CA file, or True for the system's CAs"),
        ("nowhere/ca.pem", "cannot read nowhere/ca.pem: No such file"),
        (TLS(certificate="ann.pem"), "a TLS certificate requires its private key"),
        (__file__, "as CA: it is not a PEM file"),
    ],
)
def test_unusable_tls_files_are_rejected_by_constructor(tls: Security, message: str) -> None:
    for kind in (AsyncClient, Client):
        with pytest.raises(InvalidRequest, match=message):
            kind(tls=tls)
