"""The calls into rocksdict and ngh2 on the request path free all memory that they allocate.

The allocators' own counters show a leak of one block per call within a few hundred calls, long
before the resident size does.
"""

import ctypes
import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import ngh2
import pytest

from kvorum_server.config.options import GIB, Config
from kvorum_server.storage.cursor import TOMBSTONES_MAX
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.transport.http2.engine import (
    HEADER_BYTES_MAX,
    REFUSED_STREAM,
    EngineError,
    start_engine,
)

LIBC = ctypes.CDLL(None)
pytestmark = pytest.mark.skipif(not hasattr(LIBC, "mallinfo2"), reason="requires glibc 2.33")

CALLS = 200
ROUNDS_MAX = 8
BLOCK_BYTES = 16
"""The smallest block of Python's allocator. That of malloc is larger."""


class MallocInfo(ctypes.Structure):
    """``struct mallinfo2``."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("hblkhd", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("uordblks", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


def allocated_bytes() -> int:
    gc.collect(0)
    LIBC.mallinfo2.restype = MallocInfo
    malloc = LIBC.mallinfo2()
    return malloc.uordblks + malloc.hblkhd + BLOCK_BYTES * sys.getallocatedblocks()


def leaked_bytes(
    call: Callable[[], object], settle: Callable[[], None] = lambda: None, calls: int = CALLS
) -> int:
    """Return the bytes that each `call` loses. `settle` runs before each measurement.

    Caches and other threads make some rounds grow, but only a leak makes all of them grow.
    """
    growths = []
    gc.disable()  # keeps new cycles in the youngest generation, which is quick to collect
    try:
        for _ in range(ROUNDS_MAX):
            before = allocated_bytes()
            for _ in range(calls):
                call()
            settle()
            growths.append((allocated_bytes() - before) // calls)
            if sum(growth < BLOCK_BYTES // 2 for growth in growths) == 2:
                return 0
    finally:
        gc.enable()
    return sorted(growths)[1]


def test_measurement_detects_the_smallest_leak_of_each_allocator() -> None:
    assert leaked_bytes(lambda: LIBC.malloc(1))
    assert leaked_bytes(lambda: ctypes.pythonapi.Py_IncRef(ctypes.py_object(object())))


# --- rocksdict ---


def read_pinned(engine: RocksEngine, key: bytes) -> None:
    with closing(engine.bulk_snapshot()) as snapshot:
        snapshot.get(key)
        list(snapshot.scan(key, key + b"~"))
        list(snapshot.scan(key, key + b"~", reverse=True))


def scan_across_write(engine: RocksEngine, key: bytes) -> None:
    """Scan without recording gaps, so that each call reaches the limit of tombstones."""
    scans = [engine.scan(key, key + b"~", reverse=reverse) for reverse in (False, True)]
    engine.write({})
    for scan in scans:
        list(scan)


READS: dict[str, Callable[[RocksEngine, bytes], object]] = {
    "peek": RocksEngine.peek,
    "get": RocksEngine.get,
    "get_many": lambda engine, key: engine.get_many([key, b"other"]),
    "scan across a write": scan_across_write,
    "scan": lambda engine, key: list(engine.scan(key, key + b"~")),
    "reverse scan": lambda engine, key: list(engine.scan(key, key + b"~", reverse=True)),
    "abandoned scan": lambda engine, key: next(engine.scan(key, b"~"), None),
    "snapshot": read_pinned,
}


@pytest.fixture(params=["memtable", "cached", "uncached", "corrupt"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RocksEngine]:
    """An engine whose rows are in the place or condition that the parameter names."""
    config = Config() if request.param == "cached" else Config(block_cache_bytes=0)
    with closing(RocksEngine(tmp_path, config)) as engine:
        tombstones = dict.fromkeys(b"deleted%d" % number for number in range(TOMBSTONES_MAX + 9))
        engine.write({b"present": bytes(100), b"empty": b"", b"deleted": None, **tombstones})
        if request.param != "memtable":
            engine.flush()
        if request.param == "corrupt":
            with max(tmp_path.glob("*.sst")).open("r+b") as file:
                file.write(b"corrupt")
            with pytest.raises(EngineDamage):
                engine.get(b"present")
        else:
            assert engine.get(b"present")
        yield engine


@pytest.mark.parametrize("name", READS)
def test_engine_read_does_not_leak(engine: RocksEngine, name: str) -> None:
    def read() -> None:
        for key in ("present", "empty", "deleted", "missing"):
            with suppress(EngineDamage):
                READS[name](engine, key.encode())  # a new object, to show a leaked reference

    assert leaked_bytes(read) == 0


def test_engine_write_does_not_leak(tmp_path: Path) -> None:
    with closing(RocksEngine(tmp_path, Config())) as engine:
        engine.guard_writes(lambda: 100 * GIB)

        def settle() -> None:
            engine.flush()
            engine.compact(lambda: 100 * GIB)

        def write() -> None:
            engine.write({bytes(9): bytes(99), bytes(8): None})

        # `settle` alone can allocate 10 KB, which must stay small compared to one block per call.
        assert leaked_bytes(write, settle, calls=2000) == 0


def test_failed_engine_write_does_not_leak(tmp_path: Path) -> None:
    RocksEngine(tmp_path, Config()).close()
    with closing(RocksEngine(tmp_path, Config(), read_only=True)) as engine:

        def write() -> None:
            with suppress(EngineDamage):  # `pytest.raises` itself grows for 2,000 calls
                engine.write({bytes(9): bytes(100)})
                pytest.fail("the write succeeded")

        assert leaked_bytes(write) == 0


def test_engine_statistics_do_not_leak(tmp_path: Path) -> None:
    with closing(RocksEngine(tmp_path, Config())) as engine:
        assert leaked_bytes(engine.stats) == 0
        assert leaked_bytes(engine.data_size) == 0
        assert leaked_bytes(engine.spaces) == 0
        assert leaked_bytes(lambda: engine.usable_bytes(GIB)) == 0  # lists the files


# --- ngh2 ---

REQUEST = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/b")]


def fields(name: bytes, value: int) -> list[tuple[bytes, bytes]]:
    """Return new objects, because a leaked reference to a constant allocates nothing."""
    return [(name, b"%d" % value)]


class Pair:
    """The server's HTTP/2 engine, connected to a client in memory."""

    def __init__(self) -> None:
        self.server = start_engine(streams_max=CALLS * ROUNDS_MAX)
        self.client = ngh2.Connection(ngh2.Role.CLIENT)
        self.client.initiate_connection()
        self.exchange()

    def exchange(self) -> None:
        for _ in range(2):
            self.server.receive_data(self.client.data_to_send())
            self.server.events()
            self.client.receive_data(self.server.data_to_send(1 << 20))
            self.client.events()

    def request(self, *, end_stream: bool = True) -> int:
        stream = self.client.send_request(REQUEST)
        self.client.send_data(stream, bytes(100), end_stream=end_stream)
        self.exchange()
        return stream

    def respond(self, stream: int) -> int:
        self.server.send_response(stream, fields(b":status", 200))
        self.server.send_data(stream, bytes(100))
        return stream


def unary_call(pair: Pair) -> None:
    pair.server.send_trailers(pair.respond(pair.request()), fields(b"grpc-status", 10))


def rejected_call(pair: Pair) -> None:
    pair.server.send_response(pair.request(), fields(b":status", 404), end_stream=True)


def request_with_trailers(pair: Pair) -> None:
    stream = pair.request(end_stream=False)
    pair.client.send_trailers(stream, fields(b"checksum", 10))
    pair.server.end_stream(pair.respond(stream))


def cancellation_with_unsent_reply(pair: Pair) -> None:
    stream = pair.respond(pair.request())
    pair.server.send_trailers(stream, fields(b"grpc-status", 10))
    pair.client.reset_stream(stream)


def reset_with_unsent_reply(pair: Pair) -> None:
    pair.server.reset_stream(pair.respond(pair.request(end_stream=False)), REFUSED_STREAM)


def reply_on_closed_stream(pair: Pair) -> None:
    server, stream = pair.server, pair.request()
    pair.client.reset_stream(stream)
    pair.exchange()
    for call in (
        lambda: server.send_response(stream, fields(b":status", 200)),
        lambda: server.send_data(stream, bytes(100)),
        lambda: server.send_trailers(stream, fields(b"grpc-status", 10)),
        lambda: server.end_stream(stream),
        lambda: server.reset_stream(stream),
        lambda: server.stream_remote_window_size(stream),
        lambda: server.queued_body_size(stream),
    ):
        with suppress(EngineError):
            call()


def malformed_request(pair: Pair) -> None:
    pair.client.send_request([*REQUEST, (b"content-length", b"5")], end_stream=True)


def pings_and_settings(pair: Pair) -> None:
    pair.server.ping(bytes(8))
    pair.client.ping(bytes(8))
    pair.client.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: 1 << 20})


@pytest.mark.parametrize(
    "step",
    [
        unary_call,
        rejected_call,
        request_with_trailers,
        cancellation_with_unsent_reply,
        reset_with_unsent_reply,
        reply_on_closed_stream,
        malformed_request,
        pings_and_settings,
    ],
)
def test_http2_call_does_not_leak(step: Callable[[Pair], None]) -> None:
    pair = Pair()
    assert leaked_bytes(lambda: (step(pair), pair.exchange())) == 0


def test_http2_message_on_open_stream_does_not_leak() -> None:
    pair = Pair()
    server, stream = pair.server, pair.respond(pair.request(end_stream=False))

    def echo() -> None:
        pair.client.send_data(stream, bytes(40_000))
        server.send_data(stream, bytes(40_000))  # large enough for a window update
        assert server.queued_body_size() == server.queued_body_size(stream) > 0
        pair.exchange()
        assert min(server.remote_window_size, server.stream_remote_window_size(stream)) > 0

    assert leaked_bytes(echo) == 0


def shutdown(pair: Pair) -> None:
    pair.server.send_shutdown_notice()
    pair.server.send_goaway()
    pair.exchange()


def invalid_frame(pair: Pair) -> None:
    with suppress(EngineError):
        pair.server.receive_data(bytes(9))  # DATA on stream 0
        pair.server.data_to_send()


def oversized_headers(pair: Pair) -> None:
    # Each byte is an index of HPACK's static table, which counts as 60 bytes of headers.
    block = b"\x83\x86\x84" + b"\x90" * (HEADER_BYTES_MAX // 16)
    with suppress(EngineError):
        pair.server.receive_data(len(block).to_bytes(3) + b"\x01\x04\0\0\0\x03" + block)
        pair.server.data_to_send()


@pytest.mark.parametrize("last_step", [unary_call, shutdown, invalid_frame, oversized_headers])
def test_http2_connection_with_unsent_reply_does_not_leak(
    last_step: Callable[[Pair], None],
) -> None:
    def connect() -> None:
        pair = Pair()
        pair.respond(pair.request())
        last_step(pair)

    assert leaked_bytes(connect) == 0
