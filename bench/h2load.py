"""Drive a gRPC API with ``h2load``, a load generator written in C.

A unary gRPC call is an HTTP/2 POST, so one encoded request can be sent repeatedly on many streams.
h2load uses one body per run, so all requests use the same key.

h2load sees only the HTTP status, which is 200 even for a failed gRPC call. However, a failed call
has no response body, so the benchmark checks the number of body bytes that h2load received.
"""

import asyncio
import dataclasses
import re
import shutil
import tempfile
from array import array
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from bench.grpc_endpoint import Endpoint, framed, get_request, put_request
from bench.load import Costs, Job, Measurement, measurement_of
from kvorum_cli.commands.closed_loop import Samples

NAME = "etcd by h2load"
OPERATIONS = frozenset({"put", "get"})
HTTP_OK = "200"


def missing() -> str:
    """Return why h2load cannot be used, or "" if it can."""
    if shutil.which("h2load") is None:
        return "h2load is not installed (Debian: apt-get install nghttp2-client)"
    return ""


def samples_of(log: Iterable[str]) -> Samples:
    """Parse h2load's log lines: start time (Unix us), HTTP status and duration (us).

    >>> samples = samples_of(["1000\\t200\\t250", "1100\\t-1\\t9"])
    >>> samples.began_ns, samples.ended_ns, samples.failures.total()
    (array('q', [1000000]), array('q', [1250000]), 1)
    """
    lines = [line.split("\t") for line in log]
    responses = sorted(
        ((int(begin) + int(took)) * 1000, int(begin) * 1000)
        for begin, status, took in lines
        if status == HTTP_OK
    )
    return Samples(
        began_ns=array("q", [began for _, began in responses]),
        ended_ns=array("q", [ended for ended, _ in responses]),
        failures=Counter({"HTTP error": len(lines) - len(responses)}),
    )


def failed_calls(summary: str, responses: int, reply_bytes: int) -> int:
    """Return how many of the `responses` had no body, according to h2load's `summary`.

    `reply_bytes` is the body size of a successful call.

    >>> failed_calls("traffic: 2KB (2000) total, 90B (90) headers, 70B (70) data", 10, 10)
    3
    """
    found = re.search(r"\((\d+)\) data", summary)
    assert found, f"h2load did not report the received bytes:\n{summary}"
    return max(0, responses - int(found[1]) // reply_bytes)


async def run(endpoint: Endpoint, job: Job) -> Measurement:
    """Run a put or get job against `endpoint` and return its measurement."""
    method, request = endpoint.api.put, put_request(0)
    if job.operation == "get":
        await asyncio.to_thread(endpoint.call, method, request)
        method, request = endpoint.api.get, get_request(0)
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-") as directory:
        body_path, log_path = Path(directory, "body"), Path(directory, "log")
        body_path.write_bytes(framed(request))
        command = [*_command(endpoint, method, job.in_flight), "--data", str(body_path)]
        if job.warm_up_seconds:
            await _load(command, job.warm_up_seconds)
        # Replies contain the revision, so a later one may be a byte longer, but never shorter.
        reply = framed(await asyncio.to_thread(endpoint.call, method, request))
        before = Costs.until_now(job.servers)
        summary = await _load([*command, "--log-file", str(log_path)], job.seconds)
        costs = Costs.until_now(job.servers) - before
        with log_path.open() as log:
            samples = samples_of(log)
    samples.failures["gRPC error"] = failed_calls(summary, len(samples.ended_ns), len(reply))
    # The elapsed time also includes the start and exit of the h2load process.
    return measurement_of(samples, dataclasses.replace(costs, seconds=job.seconds))


def _command(endpoint: Endpoint, method: str, in_flight: int) -> list[str]:
    connections = min(in_flight, endpoint.connections)
    command = ["h2load", "--clients", str(connections)]
    command += ["--max-concurrent-streams", str(in_flight // connections)]
    command += ["--header", "content-type: application/grpc", "--header", "te: trailers"]
    if endpoint.token:
        command += ["--header", f"authorization: Bearer {endpoint.token}"]
    if endpoint.ca:
        return [*command, "--npn-list", "h2", f"https://{endpoint.address}{method}"]
    return [*command, f"http://{endpoint.address}{method}"]


async def _load(command: list[str], seconds: float) -> str:
    """Run h2load for `seconds` and return its output."""
    duration = ("--duration", f"{seconds * 1000:.0f}ms")
    process = await asyncio.create_subprocess_exec(
        *command, *duration, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, "h2load failed; see its error above"
    return output.decode()
