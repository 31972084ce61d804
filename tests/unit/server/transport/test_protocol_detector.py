"""Protocol detection from the first bytes, however they are split."""

import asyncio
from collections.abc import Iterator

import pytest

from kvorum_proto.wire.stream import ANSWER, HEAD, MESSAGE_BYTES_MAX
from kvorum_server.transport.connection import Connection
from kvorum_server.transport.protocol_detector import OPENING_BYTES_MAX, Opening, ProtocolDetector
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UnauthenticatedConnections

FRAME = HEAD.pack(5) + b"hello"


class Transport(asyncio.Transport):
    """A transport that records its writes."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 5000)})
        self.written = b""
        self.is_closed = False

    def write(self, data: bytes) -> None:  # type: ignore[override]
        self.written += data

    def abort(self) -> None:
        self.is_closed = True

    close = abort


class DetectorHarness:
    """A connection to a node that serves KV/Session."""

    def __init__(self, tls_policy: TlsPolicy | None = None) -> None:
        self.transport = Transport()
        self.dispatched: list[tuple[str, object, bytes]] = []
        connection = Connection(
            ("127.0.0.1", 5000),
            unauthenticated=UnauthenticatedConnections(files_max=10),
            tls_policy=tls_policy or TlsPolicy(),
            drop=self.transport.abort,
        )
        self.detector = ProtocolDetector(connection, self)
        self.detector.connection_made(self.transport)

    def has(self, method: str) -> bool:
        return method == "KV/Session"

    def serve_frames(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> None:
        self.dispatched.append(("frames", opening, rest))

    def serve_http(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        self.dispatched.append(("http", None, first))

    def serve_http2(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        self.dispatched.append(("grpc", None, first))


def chunks(data: bytes, size: int) -> Iterator[bytes]:
    return (data[begin : begin + size] for begin in range(0, len(data), size))


@pytest.mark.parametrize("size", [1, 7, 1000])
async def test_stream_starts_when_first_frame_is_complete(size: int) -> None:
    harness = DetectorHarness()
    data = b"kvorum/1 KV/Session abc\n" + FRAME
    for chunk in chunks(data, size):
        assert not harness.dispatched
        harness.detector.data_received(chunk)
    assert harness.dispatched == [("frames", Opening("KV/Session", "abc"), FRAME)]
    assert harness.transport.written == ANSWER


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize(
    ("data", "protocol"), [(b"GET / HTTP/1.1\r\n", "http"), (b"PRI * HTTP/2.0\r\n", "grpc")]
)
async def test_http_and_grpc_are_dispatched_once_recognized(
    data: bytes, protocol: str, size: int
) -> None:
    harness = DetectorHarness()
    received = b""
    for chunk in chunks(data, size):
        received += chunk
        harness.detector.data_received(chunk)
        if harness.dispatched:
            break
    assert harness.dispatched == [(protocol, None, received)]


async def test_tls_rejection_is_left_for_the_frame_server_to_audit() -> None:
    audited = []
    harness = DetectorHarness(
        TlsPolicy(is_enabled=True, allows_plaintext=False, rejected=lambda *a: audited.append(a))
    )
    harness.detector.data_received(b"kvorum/1 KV/Session\n")
    assert harness.dispatched
    assert audited == []


async def test_stream_to_be_rejected_is_dispatched_without_first_frame() -> None:
    for method, tls_policy in (
        ("KV/Sing", TlsPolicy()),
        ("KV/Session", TlsPolicy(is_enabled=True, allows_plaintext=False)),
    ):
        harness = DetectorHarness(tls_policy)
        harness.detector.data_received(b"kvorum/1 %s\n" % method.encode())
        assert harness.dispatched == [("frames", Opening(method), b"")]
    harness = DetectorHarness()
    head = HEAD.pack(MESSAGE_BYTES_MAX + 1)
    harness.detector.data_received(b"kvorum/1 KV/Session\n" + head)
    assert harness.dispatched == [("frames", Opening("KV/Session"), head)], "the frame is too large"


@pytest.mark.parametrize("data", [b"kvorum/1 " + b"x" * OPENING_BYTES_MAX, b"\x16\x03\x01"])
async def test_oversized_preamble_and_unexpected_tls_are_dropped(data: bytes) -> None:
    harness = DetectorHarness()
    harness.detector.data_received(data)
    assert harness.transport.is_closed
    assert not harness.dispatched
