"""A client without TLS settings sends a password or token only to a loopback address."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvorum import AsyncClient, InvalidRequest, KvorumError, Unauthenticated
from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from tests.kit.cluster import Cluster

REMOTE = "127.1"
"""A host that the client does not recognize as loopback, although it resolves to 127.0.0.1."""
SECRET = "secret-text"
CREDENTIALS = [{"user": "ann", "password": SECRET}, {"token": SECRET}]


@contextlib.asynccontextmanager
async def recorder() -> AsyncIterator[tuple[int, bytearray]]:
    """Yield the port of a server that never responds, and the bytes that it has received."""
    received = bytearray()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(4096):
                received.extend(data)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1], received


@pytest.mark.parametrize("credentials", CREDENTIALS)
@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_secret_is_not_sent_beyond_loopback(credentials, transport):
    async with (
        recorder() as (port, received),
        AsyncClient(f"{REMOTE}:{port}", transport=transport, **credentials) as kv,
    ):
        with pytest.raises(Unauthenticated, match=r"no TLS settings.*tls=False"):
            await kv.get("a")
    assert not received


@pytest.mark.parametrize("credentials", CREDENTIALS)
@pytest.mark.parametrize(
    ("host", "tls", "variable"),
    [("127.0.0.1", None, ""), (REMOTE, False, ""), (REMOTE, None, "off")],
)
async def test_secret_is_sent_to_loopback_or_on_request(
    monkeypatch, credentials, host, tls, variable
):
    monkeypatch.setenv("KVORUM_TLS", variable)
    async with (
        recorder() as (port, received),
        AsyncClient(f"{host}:{port}", tls=tls, timeout=1, **credentials) as kv,
    ):
        with pytest.raises(KvorumError):
            await kv.get("a")
    assert SECRET.encode() in received


async def test_cli_sends_a_token_only_with_plaintext(monkeypatch, capsys):
    monkeypatch.setenv("KVORUM_TOKEN", SECRET)
    async with recorder() as (port, received):
        command = ["get", "a", "--endpoints", f"{REMOTE}:{port}", "--timeout", "1"]
        assert await asyncio.to_thread(run, command) == Exit.REFUSED
        assert "KVORUM_TLS=off" in capsys.readouterr().err
        assert not received
        await asyncio.to_thread(run, [*command, "--plaintext"])
    assert SECRET.encode() in received


@pytest.mark.parametrize("value", ["on", "true", "OFF"])
def test_tls_variable_accepts_only_off(monkeypatch, value):
    monkeypatch.setenv("KVORUM_TLS", value)
    with pytest.raises(InvalidRequest, match="KVORUM_TLS_CA"):
        AsyncClient("127.0.0.1:1")


def test_mirror_rejects_a_plaintext_password_for_etcd(capsys):
    sides = [f"http://{REMOTE}:1", "127.0.0.1:1"]
    assert run(["mirror", *sides, "--source-user", "ann"]) == 2
    assert "allow plaintext with --plaintext" in capsys.readouterr().err


async def test_mirror_sends_a_password_only_with_plaintext(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("KVORUM_TLS", "")  # restores the variable, which the command sets
    file = tmp_path / "password"
    file.write_text(SECRET)
    async with recorder() as (port, received):
        command = ["mirror", f"{REMOTE}:{port}", f"127.0.0.1:{port}", "--once", "--timeout", "1"]
        command += ["--source-user", "ann", "--source-password-file", str(file)]
        await asyncio.to_thread(run, command)
        assert (
            "give --source-tls-ca, or allow plaintext with --plaintext" in capsys.readouterr().err
        )
        assert SECRET.encode() not in received
        await asyncio.to_thread(run, [*command, "--plaintext"])
    assert SECRET.encode() in received


async def test_secret_is_not_sent_to_a_member_that_the_client_learns(tmp_path: Path):
    cluster = Cluster(tmp_path, 1)
    try:
        cluster.start()
        await cluster.ready()
        async with recorder() as (port, received), cluster.client() as admin:
            await admin.move_member("n1", f"{REMOTE}:{port}")
            async with AsyncClient(cluster.endpoints, user="ann", password=SECRET) as kv:
                assert (await kv.members())[0].address == f"{REMOTE}:{port}"
                await kv.cluster_status(timeout=1)
            assert SECRET.encode() not in received
    finally:
        cluster.end()
