"""Tests of the client's log messages and OpenTelemetry spans, against a real node."""

import asyncio
import logging
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from kvorum import AsyncClient, Client, LeaseLost, NotAnInteger, Unavailable
from kvorum._core.endpoints import parse_endpoints
from kvorum._core.log import SILENT
from kvorum._io import tracing
from kvorum._io.tracing import SpanTarget
from kvorum_cli.calls import open_client
from kvorum_cli.settings import Settings
from kvorum_server.compilation import is_compiled
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.cluster import UNREACHABLE
from tests.kit.frozen_error import FrozenError, raise_frozen
from tests.kit.local_node import local_node

SECRET = "hunter2"


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """Set the global tracer provider for one test. `set_tracer_provider` cannot be undone."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    monkeypatch.setattr(tracing, "_tracers", [])
    return exporter


@pytest.fixture
async def address(tmp_path: Path) -> AsyncIterator[str]:
    async with local_node(tmp_path) as node:
        yield node.config.listen


APPLICATION = TracerProvider().get_tracer("application")


def operations(exporter: InMemorySpanExporter, parent: trace.Span) -> list[str]:
    """Return the operation names of the children of `parent`."""
    return [
        span.attributes["db.operation.name"]
        for span in exporter.get_finished_spans()
        if span.parent == parent.get_span_context()
    ]


async def test_calls_are_database_spans_without_keys_or_values(
    address: str, exporter: InMemorySpanExporter
) -> None:
    async with AsyncClient(address, namespace="shop") as kv:
        with APPLICATION.start_as_current_span("request") as parent:
            await kv.put_many({SECRET: SECRET, "b": "1", "c": "2"})
            with pytest.raises(NotAnInteger):
                await kv.increment(SECRET)
            assert len([item async for item in kv.scan(page_size=2)]) == 3
            assert not [item async for item in kv.scan(prefix="absent")]
            await kv.update("b", lambda _: SECRET)
            async with kv.lock(SECRET), kv.transaction() as transaction:
                transaction.put("d", SECRET)
            await kv.queue("mail").put(SECRET)
            async with kv.queue("mail").take():
                assert trace.get_current_span() is parent
    assert operations(exporter, parent) == [
        *("put_many", "increment", "scan", "scan", "scan", "update"),
        *("lock.acquire", "transaction.commit", "lock.release"),
        *("queue.put", "queue.take", "queue.acknowledge"),
    ]
    written, failed, *_ = spans = exporter.get_finished_spans()
    assert (written.name, written.kind) == ("put_many shop", trace.SpanKind.CLIENT)
    assert written.status.status_code is trace.StatusCode.UNSET
    assert dict(written.attributes) == {
        "db.system.name": "kvorum",
        "db.namespace": "shop",
        "db.operation.name": "put_many",
        "db.operation.batch.size": 3,
        "server.address": "127.0.0.1",
        "server.port": int(address.rpartition(":")[2]),
    }
    assert failed.status.status_code is trace.StatusCode.ERROR
    assert failed.attributes["error.type"] == "NotAnInteger"
    assert failed.attributes["db.response.status_code"] == "NOT_AN_INTEGER"
    assert not [span.name for span in spans if SECRET in span.to_json()]


async def test_blocking_calls_are_children_of_their_threads_span(
    address: str, exporter: InMemorySpanExporter
) -> None:
    def work(kv: Client, key: str) -> trace.Span:
        with APPLICATION.start_as_current_span(key) as parent, kv.lock(key):
            kv.put(key, "1")
            assert len(list(kv.scan(prefix=key))) == 1
        return parent

    kv = Client(address)
    try:
        parents = await asyncio.gather(*(asyncio.to_thread(work, kv, key) for key in "abc"))
    finally:
        await asyncio.to_thread(kv.close)
    for parent in parents:
        assert operations(exporter, parent) == ["lock.acquire", "put", "scan", "lock.release"]


async def test_provider_may_be_set_after_first_call(
    address: str, request: pytest.FixtureRequest
) -> None:
    async with AsyncClient(address) as kv:
        await kv.put("key", "value")
        exporter = request.getfixturevalue("exporter")
        await kv.get("key")
    assert [span.name for span in exporter.get_finished_spans()] == [f"get {address}"]


async def test_failed_scan_is_an_error_span(exporter: InMemorySpanExporter) -> None:
    async with AsyncClient(UNREACHABLE, timeout=0.05) as kv:
        with APPLICATION.start_as_current_span("request"), pytest.raises(Unavailable):
            await anext(kv.scan())
    (span,) = exporter.get_finished_spans()
    assert (span.name, span.attributes["error.type"]) == (f"scan {UNREACHABLE}", "Unavailable")


async def test_clients_of_cli_and_node_record_no_spans(
    address: str, exporter: InMemorySpanExporter, tmp_path
) -> None:
    async with local_node(tmp_path / "own") as node:
        internal = node.backends.backend(ANONYMOUS_CALLER).client()
        assert internal.caller.environment.log is SILENT
        others = open_client(Settings(), address), AsyncClient(address, tracing=False)
        for client in (internal, *others):
            with APPLICATION.start_as_current_span("request"):
                async with client:
                    await client.put("key", "value")
    assert not exporter.get_finished_spans()


@pytest.mark.parametrize(
    ("endpoints", "name"),
    [("a:1,b:1", ""), ("[::1]:1", "[::1]:1"), ("dns:///a.b:1", "a.b:1"), ("srv:///a.b", "a.b")],
)
def test_span_target_is_the_only_endpoint(endpoints: str, name: str) -> None:
    assert SpanTarget.of(parse_endpoints(endpoints), b"").name == name


async def test_log_reports_connections_leaders_and_lost_leases(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "kvorum")
    async with local_node(tmp_path) as node:
        address = node.config.listen
        async with AsyncClient([UNREACHABLE, address]) as kv:
            await kv.put(SECRET, SECRET)
            with pytest.raises(NotAnInteger):
                await kv.increment(SECRET)
            with pytest.raises(LeaseLost):  # noqa: PT012
                async with kv.lease(ttl=1) as lease:
                    await kv.revoke_lease(lease.id)
                    await lease.lost.wait()
            await kv.lock("held until the client closes").acquire()
    records = [record for record in caplog.records if record.name == "kvorum"]
    lines = [f"{record.levelname} {record.getMessage()}" for record in records]
    assert f"INFO connected to {address}" in lines
    assert lines.count(f"INFO the leader of group 1 is {address}") == 1
    assert f"DEBUG {address} rejected increment: NOT_AN_INTEGER" in lines
    warnings = [line.partition(": ")[0] for line in lines if line.startswith("WARNING")]
    assert warnings == [
        f"WARNING cannot connect to {UNREACHABLE}",
        f"WARNING lost lease {lease.id}",
    ]
    assert SECRET not in "".join(lines)


@pytest.mark.parametrize(
    "interrupted",
    [
        "logging.error('signal')",
        "print('signal', file=stream, flush=True)",
        "with logging._lock: signal.raise_signal(signal.SIGTERM)",
    ],
    ids=["handler", "stream", "getLogger"],
)
def test_signal_handler_can_call_the_client_while_logging_is_locked(interrupted: str) -> None:
    program = f"""
import io, logging, signal, kvorum

class Output(io.FileIO):
    def write(self, data):
        if b"signal" not in bytes(data):
            return super().write(data)
        signal.raise_signal(signal.SIGTERM)
        return len(data)

def on_signal(*_):
    try:
        kv.get("key")
    except kvorum.Unavailable:
        kv.close()

stream = io.TextIOWrapper(io.BufferedWriter(Output(1, "w", closefd=False)))
logging.basicConfig(stream=stream, format="%(module)s %(message)s")
signal.signal(signal.SIGTERM, on_signal)
kv = kvorum.Client("{UNREACHABLE}", timeout=0.5)
with kv.transaction():  # starts the event loop
    pass
{interrupted}
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=30)
    module = "pump" if is_compiled() else "dispatch"  # a compiled module has no frames
    assert output.startswith(f"{module} cannot connect to {UNREACHABLE}")


def test_child_can_log_after_a_fork_during_a_slow_log_write() -> None:
    program = f"""
import contextlib, io, logging, os, signal, threading, kvorum

is_forking = threading.Event()
os.register_at_fork(before=is_forking.set)

class Output(io.FileIO):
    def write(self, data):
        is_forking.wait()
        return super().write(data)

stream = io.TextIOWrapper(io.BufferedWriter(Output(1, "w", closefd=False)))
logging.basicConfig(stream=stream, format="%(message)s")
with kvorum.Client("{UNREACHABLE}", timeout=0.5) as kv, contextlib.suppress(kvorum.Unavailable):
    kv.get("key")
if os.fork():
    os.wait()
else:
    signal.alarm(10)
    logging.error("child")
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=30)
    assert output.splitlines()[1:] == ["child"]


def test_client_logs_through_the_logger_class_of_the_application() -> None:
    program = f"""
import contextlib, logging, sys

class Logger(logging.Logger):
    def _log(self, level, message, arguments, **options):
        super()._log(level, message, arguments, extra=dict(service="shop"))

logging.setLoggerClass(Logger)
logging.basicConfig(stream=sys.stdout, format="%(service)s %(message)s")
import kvorum

with kvorum.Client("{UNREACHABLE}", timeout=0.5) as kv, contextlib.suppress(kvorum.Unavailable):
    kv.get("key")
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=30)
    assert output.startswith(f"shop cannot connect to {UNREACHABLE}")


@pytest.mark.parametrize("is_installed", [True, False])
def test_unconfigured_program_prints_nothing_and_does_not_import_opentelemetry(
    is_installed: bool,
) -> None:
    program = f"""
import contextlib, sys
if not {is_installed}:
    sys.modules["opentelemetry"] = None
import kvorum
with kvorum.Client("{UNREACHABLE}", timeout=0.1) as kv, contextlib.suppress(kvorum.Unavailable):
    kv.get("key")
assert sys.modules.get("opentelemetry") is None
assert hasattr(kvorum.AsyncClient.get, "__wrapped__") is {is_installed}
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


async def test_span_keeps_a_frozen_exception(address, exporter):
    async with AsyncClient(address) as kv:
        with pytest.raises(FrozenError):
            await kv.run_transaction(raise_frozen)
    assert exporter.get_finished_spans()[-1].attributes["error.type"] == "FrozenError"
