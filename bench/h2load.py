"""Drive etcd's gRPC API with ``h2load``, a load generator written in C.

A unary gRPC call is an HTTP/2 POST, so one encoded request can be sent repeatedly on many streams.
The result approximates etcd's own limit on this machine, without a Python client.

h2load uses one body per run, so all requests use the same key. It sees only HTTP statuses, not gRPC
errors, so the benchmark checks that etcd's revision increased once per put.
"""

import asyncio
import shutil
import struct
import tempfile
from array import array
from collections.abc import Iterable
from pathlib import Path

from bench.etcd_gateway import revision_of
from bench.load import VALUE_BYTES, Costs, Job, Measurement, Samples, key_of, measurement_of

NAME = "etcd by h2load"
CONNECTIONS_MAX = 64
OPERATIONS = frozenset({"put", "get"})
HTTP_OK = "200"


def missing() -> str:
    """Return why h2load cannot be used, or "" if it can."""
    if shutil.which("h2load") is None:
        return "h2load is not installed (Debian: apt-get install nghttp2-client)"
    return ""


def field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field.

    >>> field(1, b"key")
    b'\\n\\x03key'
    """
    size, length = len(content), bytearray()
    while size > 0x7F:
        length.append(size & 0x7F | 0x80)
        size >>= 7
    length.append(size)
    return bytes((number << 3 | 2, *length)) + content


def call_of(operation: str) -> tuple[str, bytes]:
    """Return the gRPC method and the uncompressed request body for `operation`.

    >>> call_of("get")
    ('Range', b'\\x00\\x00\\x00\\x00\\x12\\n\\x10key/000000000000')
    """
    method, message = "Range", field(1, key_of(0))
    if operation == "put":
        method, message = "Put", message + field(2, bytes(VALUE_BYTES))
    return method, struct.pack(">?I", False, len(message)) + message


def samples_of(log: Iterable[str]) -> Samples:
    """Parse h2load's log lines: start time (Unix us), HTTP status and duration (us).

    >>> samples = samples_of(["1000\\t200\\t250", "1100\\t-1\\t9"])
    >>> samples.began_ns, samples.ended_ns, samples.failures
    (array('q', [1000000]), array('q', [1250000]), 1)
    """
    lines = [line.split("\t") for line in log]
    answered = sorted(
        ((int(begin) + int(took)) * 1000, int(begin) * 1000)
        for begin, status, took in lines
        if status == HTTP_OK
    )
    return Samples(
        began_ns=array("q", [began for _, began in answered]),
        ended_ns=array("q", [ended for ended, _ in answered]),
        failures=len(lines) - len(answered),
    )


async def run(endpoints: str, job: Job) -> Measurement:
    """Run a job against the first endpoint."""
    address = endpoints.split(",")[0]
    method, body = call_of(job.operation)
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        body_path, log_path = Path(directory, "body"), Path(directory, "log")
        body_path.write_bytes(body)
        connections = min(job.in_flight, CONNECTIONS_MAX)
        command = ["h2load", "--clients", str(connections), "--data", str(body_path)]
        command += ["--max-concurrent-streams", str(job.in_flight // connections)]
        command += ["--header", "content-type: application/grpc", "--header", "te: trailers"]
        command += [f"http://{address}/etcdserverpb.KV/{method}"]
        if job.warm_up_seconds:
            await _load(command, job.warm_up_seconds)
        revision, before = revision_of(address), Costs.until_now(job.servers)
        await _load([*command, "--log-file", str(log_path)], job.seconds)
        costs = Costs.until_now(job.servers) - before
        with log_path.open() as log:
            samples = samples_of(log)
    written = revision_of(address) - revision
    if job.operation == "put":
        assert written >= len(samples.ended_ns), f"{written} of {len(samples.ended_ns)} puts"
    return measurement_of(samples, costs)


async def _load(command: list[str], seconds: float) -> None:
    duration = ("--duration", f"{seconds * 1000:.0f}ms")
    process = await asyncio.create_subprocess_exec(
        *command, *duration, stdout=asyncio.subprocess.DEVNULL
    )
    assert await process.wait() == 0, "h2load failed; see its error above"
