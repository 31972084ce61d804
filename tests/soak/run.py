"""Execute a soak run: start the cluster and the load, follow the schedule and take samples."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from tests.chaos.records import Record
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, forking_nodes, python_path
from tests.kit.tunnel import Balancer
from tests.simulator.checks.checkers import require
from tests.soak.cluster import SoakCluster, measure_descriptors, measure_process
from tests.soak.evidence import Note, Recorder, Sample, path_of
from tests.soak.size import SIZES
from tests.soak.verdict import REMAINING_SESSIONS, TRENDS_MINUTES_MIN

SAMPLE_SECONDS = 3.0
PROGRESS_SECONDS = 60.0

# One node runs from the first restart to the end. The other two restart at the same offset in the
# first and the last third, so their processes have the same age in both compared periods.
# A process keeps the memory of its peak load, so each kind of failover precedes the first period.
SCHEDULE: tuple[tuple[float, str, Callable[[SoakCluster], Awaitable[None]]], ...] = (
    (0.01, "rolling restart of all nodes", SoakCluster.restart_all),
    (0.06, "member replacement", SoakCluster.replace_member),
    (0.08, "rolling restart of two nodes", SoakCluster.restart_two),
    (0.14, "backup", SoakCluster.back_up),
    (0.35, "certificate renewal", SoakCluster.renew_certificates),
    (0.50, "member replacement", SoakCluster.replace_member),
    (0.60, "backup", SoakCluster.back_up),
    (0.08 + 2 / 3, "rolling restart of two nodes", SoakCluster.restart_two),
    (0.14 + 2 / 3, "backup", SoakCluster.back_up),
    (1.00, "replica comparison", SoakCluster.compare_replicas),
)
"""The operations, each with the fraction of the run at which it starts."""


async def soak(directory: Path, seconds: float, size: str) -> None:
    """Run for at least `seconds`, and record the results and any failure in `directory`."""
    cluster = SoakCluster(directory, SIZES[size])
    with (
        Recorder(directory) as recorder,
        forking_nodes(process_group=0),
        Balancer(cluster.nodes) as balancer,
    ):
        failures: list[str] = []
        try:
            cluster.start()
            async with cluster.admin:
                await cluster.ready()
                async with (
                    _running("fleet", size, cluster, directory) as fleet,
                    _running("relayed", size, cluster, directory, balancer.address) as relayed,
                    _running("load", size, cluster, directory) as load,
                ):
                    clients = {"load": load, "fleet": fleet, "relayed": relayed}
                    await _Run(cluster, clients, recorder, directory, seconds).execute()
                if seconds >= 60 * TRENDS_MINUTES_MIN:
                    await cluster.expire_sessions()
                for node in cluster.nodes:
                    groups = (await cluster.admin.status(node.address)).groups
                    count = sum(group.sessions for group in groups)
                    recorder.add(Sample(time.monotonic_ns(), node.name, REMAINING_SESSIONS, count))
        except* Exception as errors:  # noqa: BLE001 - each one becomes a finding
            failures += (f"{type(error).__name__}: {error}" for error in errors.exceptions)
        finally:
            cluster.end()
        for log in directory.glob("*.log"):
            for error in ("Task exception was never retrieved", "Fatal error on"):
                if count := log.read_bytes().count(error.encode()):
                    failures.append(f"{log.name} contains {error!r} {count} times")
        now = time.monotonic_ns()
        for text in (*failures, *cluster.logged_errors()):
            recorder.add(Note("violation", "cluster", now, now, text))


def delete_node_data(directory: Path) -> None:
    """Delete the data directories of the nodes, and keep their logs."""
    for log in directory.glob("n?.log"):
        shutil.rmtree(log.with_suffix(""), ignore_errors=True)


@contextlib.asynccontextmanager
async def _running(
    name: str, size: str, cluster: SoakCluster, directory: Path, balancer: str = ""
) -> AsyncIterator[asyncio.subprocess.Process]:
    # A reissued certificate would be reloaded by all clients of the fleet, in one event loop.
    files = cluster.user_files
    endpoints = balancer or cluster.endpoints
    arguments = [size, endpoints, str(directory), files.ca, files.certificate, files.key]
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("KVORUM_", "ETCDCTL_"))}
    with (directory / f"{name}.log").open("wb") as log:
        load = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", f"tests.soak.{name}", *arguments),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            process_group=0,
            env=environment | {"PYTHONPATH": python_path()},
        )
    assert load.stdin is not None
    assert load.stdout is not None
    try:
        require(bool(await load.stdout.readline()), f"{name}.py did not start; see {log.name}")
        yield load
        load.stdin.close()
        code = await asyncio.wait_for(load.wait(), 4 * WAIT_TIMEOUT_SECONDS)
        require(code == 0, f"{name}.py exited with code {code}; see {log.name}")
    finally:
        if load.returncode is None:
            os.killpg(load.pid, signal.SIGKILL)  # includes the Go watchers
        await load.communicate()


class _Run:
    def __init__(
        self,
        cluster: SoakCluster,
        clients: dict[str, asyncio.subprocess.Process],
        recorder: Recorder,
        directory: Path,
        seconds: float,
    ) -> None:
        self._cluster, self._clients, self._recorder = cluster, clients, recorder
        self._directory, self._seconds = directory, seconds
        self._begin_ns = time.monotonic_ns()
        self._is_disrupted = False
        self._memory: dict[str, float] = {}

    @property
    def _elapsed(self) -> float:
        return (time.monotonic_ns() - self._begin_ns) / 1e9

    def _print(self, text: str) -> None:
        minutes, seconds = divmod(round(self._elapsed), 60)
        print(f"{minutes:3}:{seconds:02}  {text}", flush=True)

    async def execute(self) -> None:
        started = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        async with asyncio.TaskGroup() as group:
            monitors = [group.create_task(self._sample()), group.create_task(self._show_progress())]
            for fraction, name, operation in SCHEDULE:
                await asyncio.sleep(fraction * self._seconds - self._elapsed)
                begin, self._is_disrupted = time.monotonic_ns(), True
                self._print(name)
                await operation(self._cluster)
                self._is_disrupted = False
                self._recorder.add(Note("disruption", name, begin, time.monotonic_ns()))
            for monitor in monitors:
                monitor.cancel()
        end_ns = self._begin_ns + round(self._seconds * 1e9)
        self._recorder.add(Note("run", "run", self._begin_ns, end_ns, started))

    async def _sample(self) -> None:
        while True:
            for name, client in self._clients.items():
                require(client.returncode is None, f"{name}.py exited unexpectedly; see {name}.log")
            measured = {
                "client": measure_process(self._clients["load"].pid),
                "fleet": measure_process(self._clients["fleet"].pid),
                "machine": {"load average": os.getloadavg()[0]},
            }
            if all(node.running for node in self._cluster.nodes):
                pids = [node.pid for node in self._cluster.nodes]
                measured["cluster"] = measure_descriptors(pids, self._clients["fleet"].pid)
            for node in list(self._cluster.nodes):
                require(
                    node.running or self._is_disrupted or node not in self._cluster.nodes,
                    f"{node.name} exited unexpectedly; see {node.log_path}",
                )
                measured[node.name] = await self._cluster.measure(node)
            for process, metrics in measured.items():
                for metric, value in metrics.items():
                    self._recorder.add(Sample(time.monotonic_ns(), process, metric, value))
                if "memory" in metrics:
                    self._memory[process] = metrics["memory"]
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _show_progress(self) -> None:
        operations = position = 0
        while True:
            await asyncio.sleep(PROGRESS_SECONDS - self._elapsed % PROGRESS_SECONDS)
            with path_of(self._directory, Record).open("rb") as history:
                history.seek(position)
                operations += history.read().count(b"\n")
                position = history.tell()
            memory = ", ".join(f"{name} {size / 2**20:.1f}" for name, size in self._memory.items())
            self._print(f"{operations:,} operations in the history; memory in MiB: {memory}")
