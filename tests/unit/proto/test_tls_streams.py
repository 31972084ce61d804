"""Tests that TLS streams behave like plaintext streams and report handshake failures briefly."""

import asyncio
import contextlib
import gc
import select
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest

from kvorum_proto.net.certificate_names import names_in, node_host
from kvorum_proto.net.tls import ANY_NODE, Tls, TlsFiles
from kvorum_proto.wire import grpc_stream
from kvorum_proto.wire import stream as stream_module
from kvorum_proto.wire.stream import (
    ANSWER,
    MESSAGE_BYTES_MAX,
    Stream,
    StreamBroken,
    dial,
)
from tests.kit.certificates import Authority

pytestmark = pytest.mark.both_loops


class Accepted:
    """The streams that a test server accepted, and the first line that each client sent."""

    def __init__(self) -> None:
        self.streams: asyncio.Queue[Stream] = asyncio.Queue()
        self.openings: list[bytes] = []


class PreambleProtocol(asyncio.Protocol):
    """A protocol that reads the preamble and then hands the connection to a `Stream`."""

    def __init__(self, accepted: Accepted) -> None:
        self._accepted = accepted
        self._first = b""
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._first += data
        opening, newline, rest = self._first.partition(b"\n")
        if newline:
            self._accepted.openings.append(opening)
            stream = Stream()
            self._transport.set_protocol(stream)
            stream.connection_made(self._transport)
            self._transport.write(ANSWER)
            if rest:
                stream.data_received(rest)
            self._accepted.streams.put_nowait(stream)


@contextlib.asynccontextmanager
async def serving(files: TlsFiles | None) -> AsyncIterator[tuple[str, Accepted]]:
    """Run a stream server, with TLS if `files` is given; yield its address and accepted streams."""
    accepted = Accepted()
    context = Tls(files).server() if files is not None else None
    server = await asyncio.get_running_loop().create_server(
        lambda: PreambleProtocol(accepted), "127.0.0.1", 0, ssl=context
    )
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", accepted
    finally:
        server.close()


@pytest.fixture(autouse=True)
def no_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the close timeout so that a graceful close cannot finish by timing out."""
    monkeypatch.setattr(stream_module, "LEAVE_SECONDS_MAX", 1000.0)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def client(authority: Authority) -> Tls:
    """Return a client TLS configuration without a client certificate."""
    return Tls(TlsFiles(ca=authority.ca))


async def test_frames_and_final_status_are_delivered(authority: Authority) -> None:
    async with serving(authority.node("n1")) as (address, accepted):
        stream = await dial(address, "Test/Echo", tls=client(authority), token="abc")
        other = await accepted.streams.get()
        assert accepted.openings == [b"kvorum/1 Test/Echo abc"]
        frames = [b"", b"a", b"b" * MESSAGE_BYTES_MAX]
        writing = asyncio.create_task(_write(stream, frames))
        assert [await other.read() for _ in frames] == frames
        await writing
        assert stream.round_trip_seconds() is not None
        await other.leave("PERMISSION_DENIED", "not for you")
        with pytest.raises(StreamBroken, match="not for you") as broken:
            await stream.read()
        assert broken.value.status == "PERMISSION_DENIED"
        await stream.close()


async def _write(stream: Stream, frames: list[bytes]) -> None:
    for frame in frames:
        await stream.write(frame)


async def test_simultaneous_close_completes(authority: Authority) -> None:
    async with serving(authority.node("n1")) as (address, accepted):
        stream = await dial(address, "Test/Echo", tls=client(authority))
        other = await accepted.streams.get()
        await stream.write(b"unread" * 100_000)
        await other.write(b"unread" * 100_000)
        await asyncio.gather(stream.leave(), other.leave())
        assert stream.lost.done()
        assert other.lost.done()


async def test_rejection_reaches_sender_during_write(authority: Authority) -> None:
    """An oversized frame is rejected while most of it is still in flight."""
    async with serving(authority.node("n1")) as (address, accepted):
        stream = await dial(address, "Test/Echo", tls=client(authority))
        other = await accepted.streams.get()
        writing = asyncio.create_task(stream.write(b"x" * (MESSAGE_BYTES_MAX + 1)))
        with pytest.raises(StreamBroken, match="the limit is 8,388,608"):
            await other.read()
        await other.leave()
        with pytest.raises(StreamBroken, match="the limit is 8,388,608") as broken:
            await stream.read()
        assert broken.value.status == "RESOURCE_EXHAUSTED"
        await writing
        await stream.close()


async def test_server_certificate_must_match_server_name(authority: Authority) -> None:
    tls = Tls(authority.node("n3"))
    async with serving(authority.node("n1", ["db1"])) as (address, _):
        for name in (node_host("n1"), "db1", ANY_NODE):
            await (await dial(address, "Test/Echo", tls=tls, server_name=name)).close()
        for name in ("", "db2", node_host("n2")):
            with pytest.raises(
                StreamBroken, match=r"^the certificate is not valid for this host name$"
            ):
                await dial(address, "Test/Echo", tls=tls, server_name=name)
    async with serving(authority.node("n1")) as (address, _):
        named = address.replace("127.0.0.1", "localhost")
        await (await dial(named, "Test/Echo", tls=tls)).close()
    async with serving(authority.server("127.0.0.1")) as (address, _):
        await (await dial(address, "Test/Echo", tls=tls)).close()
        with pytest.raises(
            StreamBroken, match=r"^the server's certificate is not a node certificate:"
        ):
            await dial(address, "Test/Echo", tls=tls, server_name=ANY_NODE)


async def test_invalid_server_certificate_reports_reason(
    authority: Authority, tmp_path: Path
) -> None:
    tls = client(authority)
    foreign = Authority(tmp_path / "other")
    for files, reason in (
        (authority.node("n1", days=-1), "the certificate has expired"),
        (foreign.node("n1"), "the certificate is signed by an unknown CA"),
    ):
        async with serving(files) as (address, _):
            with pytest.raises(StreamBroken, match=rf"^{reason}$"):
                await dial(address, "Test/Echo", tls=tls)


async def test_tls_plaintext_mismatch_is_reported(authority: Authority) -> None:
    async with serving(authority.node("n1")) as (address, _):
        stream = await dial(address, "Test/Echo")
        with pytest.raises(StreamBroken):
            await stream.read()
        await stream.close()
    async with foreign_server(b"\x15\x03\x01\x00\x02\x02\x46") as address:
        stream = await dial(address, "Test/Echo")
        with pytest.raises(StreamBroken, match=r"^the node requires TLS$"):
            await stream.read()
        await stream.close()
    async with foreign_server(b"HTTP/1.1 400 Bad Request\r\n\r\n") as address:
        with pytest.raises(StreamBroken, match=r"^the node does not use TLS$"):
            await dial(address, "Test/Echo", tls=client(authority))


@contextlib.asynccontextmanager
async def foreign_server(response: bytes) -> AsyncIterator[str]:
    """Run a server that replies with `response` and disconnects; yield its address."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1000)
        writer.write(response)
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()


async def test_rejected_client_certificate_is_reported(
    authority: Authority, tmp_path: Path
) -> None:
    foreign = Authority(tmp_path / "other").user("ann")
    for files, reason in (
        (TlsFiles(authority.ca, foreign.certificate, foreign.key), "its CA is not trusted"),
        (authority.user("bob", days=-1), "it has expired"),
    ):
        async with serving(authority.node("n1")) as (address, _):
            stream = await dial(address, "Test/Echo", tls=Tls(files))
            with pytest.raises(
                StreamBroken, match=rf"^the remote side rejected our certificate: {reason}$"
            ):
                await stream.read()
            await stream.close()


async def test_server_reads_user_from_client_certificate(authority: Authority) -> None:
    async with serving(authority.node("n1")) as (address, accepted):
        stream = await dial(address, "Test/Echo", tls=Tls(authority.user("ann")))
        other = await accepted.streams.get()
        assert names_in(other._transport.get_extra_info("peercert")).user == "ann"
        await stream.close()


async def test_grpc_stream_supports_tls(authority: Authority, tmp_path: Path) -> None:
    seen: list[str] = []

    async def echo(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        seen.append(str(dict(context.invocation_metadata() or ()).get("authorization")))
        await context.write(await context.read())

    files = authority.node("n1")
    server = grpc.aio.server()
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("kvorum.v1.Test", handlers)]
    )
    pair = Path(files.key).read_bytes(), Path(files.certificate).read_bytes()
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    address = f"127.0.0.1:{port}"
    try:
        for name in ("", node_host("n1"), ANY_NODE):
            stream = await grpc_stream.dial(
                address, "Test/Echo", tls=Tls(authority.user("ann")), server_name=name, token="abc"
            )
            await stream.write(b"a")
            assert await stream.read() == b"a"
            await stream.leave()
        assert seen == ["Bearer abc"] * 3
        with pytest.raises(
            StreamBroken, match=r"^the certificate is not valid for this host name$"
        ):
            await grpc_stream.dial(
                address, "Test/Echo", tls=client(authority), server_name=node_host("n2")
            )
        foreign = Authority(tmp_path / "other")
        with pytest.raises(StreamBroken, match=r"^the certificate is signed by an unknown CA$"):
            await grpc_stream.dial(address, "Test/Echo", tls=client(foreign))
        with pytest.raises(StreamBroken, match=r"^the node requires TLS$"):
            await grpc_stream.dial(address, "Test/Echo")
    finally:
        await server.stop(None)


CONNECTS = {
    "dial": lambda address, tls: dial(address, "Test/Echo", tls=tls),
    "names_at": stream_module.names_at,
    "speaks_tls": lambda address, _: stream_module.speaks_tls(address),
}


@pytest.mark.parametrize("connect", CONNECTS)
async def test_cancellation_at_the_end_of_a_handshake_logs_nothing(
    connect: str, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """A busy event loop can receive the server's reply in the iteration that has sent the hello."""
    loop = asyncio.get_running_loop()
    context = Tls(authority.node("n1")).server()
    with contextlib.ExitStack() as sockets:
        listening = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        connecting = asyncio.create_task(CONNECTS[connect](address, client(authority)))
        accepted = []

        def reply_and_cancel() -> None:
            if select.select([listening], [], [], 0)[0]:
                accepted.append(sockets.enter_context(listening.accept()[0]))
            if not connecting.cancelling() and select.select(accepted, [], [], 0)[0]:
                accepted[0].setblocking(False)
                server = context.wrap_socket(
                    accepted[0], server_side=True, do_handshake_on_connect=False
                )
                with pytest.raises(ssl.SSLWantReadError):
                    sockets.enter_context(server).do_handshake()
                connecting.cancel()

        # The socket is always writable, so the call comes after the tasks of every iteration.
        writable, _ = map(sockets.enter_context, socket.socketpair())
        loop.add_writer(writable, loop.call_soon, reply_and_cancel)
        with pytest.raises(asyncio.CancelledError):
            await connecting
        loop.remove_writer(writable)
        await asyncio.sleep(0)
    gc.collect()  # An unclosed transport issues a ResourceWarning, which fails the test.
    assert caplog.text == ""
