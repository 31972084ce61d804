"""Access to a TLS node over each protocol, and the errors that rejected callers get."""

import asyncio
import contextlib
import dataclasses
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest
from aiohttp import web
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvorum_proto.cluster_pb2 import StatusRequest, StatusResponse
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.net.tls import ANY_NODE, Tls, TlsFiles
from kvorum_proto.wire import grpc_stream, stream
from kvorum_proto.wire.stream import StreamBroken, TlsNotSupported
from kvorum_server.api.http.requests import SESSION_COOKIE, TOKEN_COOKIE, caller_of
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.node_tls import DIALS
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.tls_policy import PlainHosts, TlsPolicy
from tests.kit.certificates import Authority
from tests.kit.cluster import free_ports
from tests.unit.server.peers.peer_setup import Node
from tests.unit.server.transport.listener_setup import listening

pytestmark = pytest.mark.uvloop

STATUS = "Cluster/Status"
QUESTION = StatusRequest().SerializeToString()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@contextlib.asynccontextmanager
async def serving(files: TlsFiles, **options: str) -> AsyncIterator[Node]:
    """Yield node n1, running with these TLS files."""
    (port,) = free_ports(1)
    node = Node("n1", 1, {"n1": f"127.0.0.1:{port}"})
    node.config = dataclasses.replace(
        node.config,
        tls_ca=files.ca,
        tls_certificate=files.certificate,
        tls_key=files.key,
        **options,  # type: ignore[arg-type]
    )
    node.pages = [web.get("/caller", _echo_caller)]
    await node.start()
    await node.http.start()
    try:
        yield node
    finally:
        await node.stop()
    assert not node.failures


async def _echo_caller(request: web.Request) -> web.Response:
    caller = caller_of(request)
    return web.Response(text=f"{caller.names.user} {caller.token} {caller.is_encrypted}")


async def call_error(
    transport: str, address: str, method: str = STATUS, tls: Tls | None = None
) -> str:
    """Return the status and reason of a rejected call, or an empty string on success."""
    try:
        opened = await DIALS[transport](address, method, tls=tls)
    except StreamBroken as broken:
        return str(broken)
    try:
        await opened.write(QUESTION)
        answer = await opened.read()
    except StreamBroken as broken:
        return f"{broken.status}: {broken}"
    finally:
        await opened.close()
    assert isinstance(answer, bytes)
    StatusResponse.FromString(answer)
    return ""


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_access_depends_on_certificate_and_tls_options(
    transport: str, authority: Authority
) -> None:
    anonymous, ann = Tls(TlsFiles(ca=authority.ca)), Tls(authority.user("ann"))
    async with serving(authority.node("n1")) as node:
        address = node.config.listen
        assert await call_error(transport, address, tls=ann) == ""
        assert await call_error(transport, address, tls=Tls(authority.node("n2"))) == ""
        refusal = await call_error(transport, address, tls=anonymous)
        assert refusal.startswith("UNAUTHENTICATED: this node requires a client certificate")
        assert "accepts only TLS" in await call_error(transport, address)
        reason = await call_error(transport, address, "Peer/Exchange", tls=ann)
        assert "only cluster nodes may open this stream" in reason
    async with serving(authority.node("n1"), tls_client_certificates="optional") as node:
        address = node.config.listen
        assert await call_error(transport, address, tls=anonymous) == ""
        reason = await call_error(transport, address, "Peer/Exchange", tls=anonymous)
        assert "only cluster nodes may open this stream" in reason
    async with serving(authority.node("n1"), tls_plain="accepted") as node:
        assert await call_error(transport, node.config.listen) == ""
        assert await call_error(transport, node.config.listen, tls=ann) == ""


async def ask(
    address: str, path: str, tls: ssl.SSLContext | None, *headers: str
) -> tuple[int, str]:
    """Send an HTTP GET and return status and body."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
    lines = [f"GET {path} HTTP/1.1", f"Host: {address}", "Connection: close", *headers, "", ""]
    writer.write("\r\n".join(lines).encode())
    head, _, text = (await reader.read()).decode().partition("\r\n\r\n")
    writer.close()
    return int(head.split()[1]), text


async def test_http_pages_require_tls_and_certificate(authority: Authority) -> None:
    anonymous, ann = Tls(TlsFiles(ca=authority.ca)), Tls(authority.user("ann"))
    async with serving(authority.node("n1")) as node:
        address = node.config.listen
        status, text = await ask(address, "/livez", None)
        assert status == 400
        assert text == (
            "this node accepts only TLS connections: connect with the cluster's CA certificate\n"
        )
        assert await ask(address, "/livez", anonymous.client()) == (200, "ok\n")
        status, text = await ask(address, "/metrics", anonymous.client())
        assert status == 401
        assert "requires a client certificate" in text
        bearer, cookie = (
            "Authorization: Bearer abc",
            f"Cookie: {TOKEN_COOKIE}=de; {SESSION_COOKIE}=f",
        )
        assert await ask(address, "/caller", ann.client(), bearer) == (200, "ann abc True")
        assert await ask(address, "/caller", ann.client(), cookie) == (200, "ann def True")


async def test_health_check_needs_no_client_certificate(authority: Authority) -> None:
    async with serving(authority.node("n1")) as node:
        credentials = grpc.ssl_channel_credentials(Path(authority.ca).read_bytes())
        async with grpc.aio.secure_channel(node.config.listen, credentials) as channel:
            check = health_pb2_grpc.HealthStub(channel).Check
            answer = await check(health_pb2.HealthCheckRequest())
            assert answer.status == health_pb2.HealthCheckResponse.NOT_SERVING


async def test_renewed_certificates_are_loaded_without_closing_streams(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_proto.net.tls.RELOAD_CHECK_SECONDS", 0.0)

    async def handle(call: ServicerContext) -> None:
        seen.append(call.caller)
        while isinstance(frame := await call.read(), bytes):
            await call.write(frame)

    seen: list[RemoteCaller] = []
    ann = Tls(authority.user("ann"))
    server = Tls(authority.node("n1", file="server"))
    async with listening({"Test/Tell": handle}, tls=server) as address:
        first = await stream.dial(address, "Test/Tell", tls=ann, token="abc")
        await first.write(b"a")
        assert await first.read() == b"a"
        authority.node("n2", file="server")
        second = await stream.dial(address, "Test/Tell", tls=ann)
        assert (first.names, second.names) == (Names(node="n1"), Names(node="n2"))
        await first.write(b"b")
        assert await first.read() == b"b"
        await first.close()
        await second.close()
    assert seen == [
        RemoteCaller(seen[0].address, is_encrypted=True, names=Names(user="ann"), token="abc")
    ]


@pytest.mark.parametrize("transport", ["frames", "grpc"])
@pytest.mark.parametrize("fault", ["old key", "no key"])
async def test_dialling_during_half_finished_renewal_uses_previous_files(
    transport: str, fault: str, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum_proto.net.tls.RELOAD_CHECK_SECONDS", 0.0)
    files, warnings = authority.node("n2"), list[str]()
    tls = Tls(files, warnings.append)
    authority.node("n2")
    renewed, _ = tls.certificate_and_key()
    assert renewed == Path(files.certificate).read_bytes()
    if fault == "old key":
        Path(authority.node("n2", file="next").certificate).replace(files.certificate)
    else:
        Path(files.key).unlink()
    async with serving(authority.node("n1")) as node:
        opened = await DIALS[transport](node.config.listen, STATUS, tls=tls, server_name=ANY_NODE)
        await opened.write(QUESTION)
        assert await opened.read() is not None
        await opened.close()
    assert tls.certificate_and_key()[0] == renewed
    assert len(warnings) == 1


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_intermediate_ca_as_trust_anchor_excludes_its_siblings(
    transport: str, tmp_path: Path
) -> None:
    root = Authority(tmp_path / "root", "Root")
    ours, theirs = (Authority(tmp_path / name, name, root) for name in ("ours", "theirs"))
    ann, impostor = ours.user("ann"), dataclasses.replace(theirs.user("ann"), ca=ours.ca)
    async with serving(ours.node("n1")) as node:
        assert await call_error(transport, node.config.listen, tls=Tls(ann)) == ""
        assert await call_error(transport, node.config.listen, tls=Tls(impostor)) != ""
    async with serving(theirs.node("n1")) as node:
        assert "unknown CA" in await call_error(transport, node.config.listen, tls=Tls(ann))


async def test_each_plaintext_host_is_reported_once(authority: Authority) -> None:
    async def handle(call: ServicerContext) -> None:
        await call.read()
        await call.write(b"done")

    hosts: list[str] = []
    tls_policy = TlsPolicy(is_enabled=True, plain_hosts=PlainHosts(hosts.append))
    tls = Tls(authority.node("n1"))
    async with listening({"Test/Tell": handle}, tls=tls, tls_policy=tls_policy) as address:
        for client in (tls, None, None):
            opened = await stream.dial(address, "Test/Tell", tls=client)
            await opened.write(b"")
            assert await opened.read() == b"done"
            await opened.close()
    assert hosts == ["127.0.0.1"]


async def test_tls_client_detects_plaintext_node(authority: Authority) -> None:
    async with listening({}) as address:
        for dial in (stream.dial, grpc_stream.dial):
            with pytest.raises(TlsNotSupported):
                await dial(address, STATUS, tls=Tls(TlsFiles(ca=authority.ca)))
