"""Build and run ``etcd_go.go``, a load generator that uses etcd's Go client."""

import asyncio
import dataclasses
import os
import shutil
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path

from bench.load import Costs, Job, Measurement, measurement_of
from kvorum_cli.commands.closed_loop import Samples
from tests.kit.cpu_time import cpu_seconds

SOURCE = Path(__file__).with_name("etcd_go.go")
LIBRARY = "go.etcd.io/etcd/clientv3"
LIBRARIES = Path("/usr/share/gocode")
"""The GOPATH of Debian's and Ubuntu's Go library packages."""
SAMPLE = struct.Struct("<qq")


def missing() -> str:
    """Return why the program cannot be built, or "" if it can."""
    if shutil.which("go") is None or not (LIBRARIES / "src" / LIBRARY).is_dir():
        return (
            f"Go or {LIBRARY} is not installed "
            "(Debian: apt-get install golang-go golang-etcd-server-dev)"
        )
    return ""


def build(directory: Path) -> Path:
    """Compile the program into `directory` and return its path."""
    program = directory / SOURCE.stem
    environment = os.environ | {"GO111MODULE": "off", "GOPATH": str(LIBRARIES), "CGO_ENABLED": "0"}
    subprocess.run(["go", "build", "-o", program, SOURCE], env=environment, check=True)
    return program


async def measure(command: Sequence[str | Path], job: Job) -> Measurement:
    """Run the program and return its measurement."""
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
        samples.began_ns.append(began)
        samples.ended_ns.append(ended)
    seconds = (samples.ended_ns[-1] - min(samples.began_ns)) / 1e9
    return measurement_of(samples, dataclasses.replace(costs, seconds=seconds))


def _costs(job: Job, client: int) -> Costs:
    return dataclasses.replace(Costs.until_now(job.servers), client_seconds=cpu_seconds(client))
