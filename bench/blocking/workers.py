"""Start the worker processes of one system, and measure a workload on them."""

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.load import Costs, Measurement, measurement_of, written_bytes
from bench.systems import ROOT
from kvorum_cli.commands.closed_loop import Samples
from tests.kit.cluster import python_path
from tests.kit.cpu_time import cpu_seconds


@dataclass(frozen=True, slots=True)
class Servers:
    """The running servers of one system."""

    endpoints: str
    pids: tuple[int, ...]
    modules: Path | None = None
    """The directory with the client library, if it is another revision of kvorum."""


class Workers:
    """`count` processes that run the ``Workloads`` of `module`, until `stack` exits."""

    def __init__(self, stack: ExitStack, module: str, servers: Servers, count: int) -> None:
        self._module = module
        self._servers = servers
        self._processes = [self._start(stack, number) for number in range(count)]
        for process in self._processes:
            self._receive(process)

    def _start(self, stack: ExitStack, number: int) -> subprocess.Popen[str]:
        arguments = (self._module, self._servers.endpoints, str(number))
        process = subprocess.Popen(
            [sys.executable, "-m", "bench.blocking.worker", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=os.environ | {"PYTHONPATH": python_path(self._servers.modules)},
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def _receive(self, process: subprocess.Popen[str]) -> Any:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, f"a worker of {self._module} exited; see its error above"
        return json.loads(line)

    async def warm_up(self, workload: str, seconds: float) -> None:
        """Run `workload` in all workers."""
        await self.run(workload, len(self._processes), seconds)

    async def run(self, workload: str, count: int, seconds: float) -> Measurement:
        """Run `workload` in `count` workers, and return the measurement."""
        # The choice is random because kazoo's speed depends on the node that it is connected to.
        processes = random.sample(self._processes, count)
        before = _usage(self._servers.pids)
        started_ns = time.monotonic_ns()
        request = json.dumps([workload, started_ns + int(seconds * 1e9)])
        for process in processes:
            print(request, file=process.stdin, flush=True)
        reports = [self._receive(process) for process in processes]
        after = _usage(self._servers.pids)

        samples = Samples()
        calls = [call for report in reports for call in report["calls"]]
        for began_ns, ended_ns in sorted(calls, key=lambda call: call[1]):
            samples.began_ns.append(began_ns)
            samples.ended_ns.append(ended_ns)
        servers_seconds = 0.0
        written = 0
        for pid, (cpu_after, written_after) in after.items():
            cpu_before, written_before = before.get(pid, (0.0, 0))
            servers_seconds += cpu_after - cpu_before
            written += written_after - written_before
        costs = Costs(
            seconds=(samples.ended_ns[-1] - started_ns) / 1e9,
            servers_seconds=servers_seconds,
            client_seconds=sum(report["cpu_seconds"] for report in reports),
            written_bytes=written,
        )
        return measurement_of(samples, costs)


def _usage(servers: Sequence[int]) -> dict[int, tuple[float, int]]:
    """Return the CPU seconds and the written bytes of `servers` and their children, by PID.

    PostgreSQL has a child for each connection, and short-lived children for maintenance.
    """
    usage = {}
    for path in Path("/proc").glob("[0-9]*"):
        pid = int(path.name)
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has exited
            parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            if pid in servers or parent in servers:
                usage[pid] = (cpu_seconds(pid), written_bytes(pid))
    return usage
