"""Build and run ``grpc_go.go``, a load generator that uses the gRPC library for Go.

grpcio for Python needs more CPU time per call than the servers do, so it would limit the result.
"""

import asyncio
import dataclasses
import json
import os
import shutil
import struct
import subprocess
from array import array
from collections.abc import Sequence
from pathlib import Path

from bench.grpc_endpoint import TIMEOUT_SECONDS, Endpoint
from bench.load import VALUE_BYTES, Costs, Job, Measurement, cpu_seconds, measurement_of
from kvorum_cli.commands.closed_loop import Samples

SOURCE = Path(__file__).with_suffix(".go")
LIBRARIES = Path("/usr/share/gocode")
"""The GOPATH of Debian's and Ubuntu's Go library packages."""
SAMPLE = struct.Struct("<qq")


def missing(library: str = "google.golang.org/grpc") -> str:
    """Return why a program that imports `library` cannot be built, or "" if it can."""
    if shutil.which("go") is None or not (LIBRARIES / "src" / library).is_dir():
        return (
            f"Go or {library} is not installed "
            "(Debian: apt-get install golang-go golang-etcd-server-dev)"
        )
    return ""


def build(directory: Path, source: Path = SOURCE) -> Path:
    """Compile `source` into `directory` and return the path of the program."""
    program = directory / source.stem
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(LIBRARIES), "CGO_ENABLED": "0"}
    subprocess.run(["go", "build", "-o", program, source], env=environment, check=True)
    return program


async def run(program: Path, endpoint: Endpoint, job: Job) -> Measurement:
    """Run a put, get or watch/COUNT job against `endpoint` and return its measurement.

    A watch job counts events. Its latency is the time until all watches have received a put.
    """
    operation, _, count = job.operation.partition("/")
    watches = int(count or 0)
    return await measure([program, _arguments(endpoint, job, operation, watches)], job, watches)


async def measure(command: Sequence[str | Path], job: Job, watches: int = 0) -> Measurement:
    """Run a Go load generator and return its measurement. Each call counts once per watch."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    failed = f"{job.operation} failed; see the error above"
    try:
        assert await process.stdout.readline(), failed
        before = _costs(job, process.pid)
        line = await process.stdout.readline()
        assert line, failed
        costs = _costs(job, process.pid) - before
        data = await process.stdout.readexactly(int(line) * SAMPLE.size)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
    calls = sorted((ended, began) for began, ended in SAMPLE.iter_unpack(data))
    samples = Samples()
    for ended, began in calls:
        samples.began_ns += array("q", [began]) * (watches or 1)
        samples.ended_ns += array("q", [ended]) * (watches or 1)
    seconds = (samples.ended_ns[-1] - min(samples.began_ns)) / 1e9
    return measurement_of(samples, dataclasses.replace(costs, seconds=seconds))


def _costs(job: Job, client: int) -> Costs:
    return dataclasses.replace(Costs.until_now(job.servers), client_seconds=cpu_seconds(client))


def _arguments(endpoint: Endpoint, job: Job, operation: str, watches: int) -> str:
    return json.dumps(
        {
            "Address": endpoint.address,
            "CA": endpoint.ca,
            "Token": endpoint.token,
            "Put": endpoint.api.put,
            "Get": endpoint.api.get,
            "Watch": endpoint.api.watch,
            "BidirectionalWatch": endpoint.api.bidirectional_watch,
            "Operation": operation,
            "Connections": min(endpoint.connections, watches or job.in_flight),
            "InFlight": job.in_flight,
            "Keys": job.keys,
            "ValueBytes": VALUE_BYTES,
            "Watches": watches,
            "CallTimeout": TIMEOUT_SECONDS,
            "Seconds": job.seconds,
            "WarmUpSeconds": job.warm_up_seconds,
        }
    )
