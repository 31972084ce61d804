"""One complete chaos run: a cluster, clients, a fault schedule and the collected evidence.

Nodes and clients start, and faults are injected while the clients run. After all faults are undone,
every client process must complete a write and a read within RECOVERY_SECONDS_MAX. The clients then
stop, all keys are read once more, and the evidence is checked. A run ends early if a node exits
unexpectedly, because later results would mean little.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvorum import KvorumError
from tests.chaos.checks import CheckResult, check_histories
from tests.chaos.clients import Progress, attempt
from tests.chaos.cluster import ClientProcess, Nodes, Settings, running_nodes, start_clients
from tests.chaos.etcd_clients import EtcdClients
from tests.chaos.faults import ScheduledFault
from tests.chaos.injector import FaultInjector, InjectedFault
from tests.chaos.network import Network
from tests.chaos.node_logs import Leadership
from tests.chaos.records import Record, read
from tests.chaos.workload import LEDGER, generation_of, scan_of

RECOVERY_SECONDS_MAX = 30.0
RESIDENT_BYTES_MAX = 1 << 30
INSPECTION_SECONDS = 0.25
WORKERS = 5
"""Workers per client process."""
FINAL_CLIENT = 9999


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The parameters of a run. ``schedule`` is derived from ``seed``."""

    seed: int
    seconds: float
    settings: Settings
    schedule: tuple[ScheduledFault, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """The results of a run. Times are monotonic nanoseconds."""

    run: Run
    begin_ns: int
    healed_ns: int
    recovered_ns: int
    end_ns: int
    records: tuple[Record, ...]
    injected: tuple[InjectedFault, ...]
    leaderships: tuple[Leadership, ...]
    resident_bytes_max: dict[str, int]
    result: CheckResult
    etcd_responses: int
    violations: tuple[str, ...]

    @property
    def recovery_seconds(self) -> float:
        """The time from the end of the last fault until all clients could read and write."""
        return (self.recovered_ns - self.healed_ns) / 1e9

    @property
    def passed(self) -> bool:
        """Whether the run had no violations."""
        return not self.violations


class RunAborted(Exception):
    """The run cannot continue. The message gives the reason."""


async def run_campaign(
    network: Network,
    client_hosts: Sequence[str],
    directory: Path,
    run: Run,
    report_progress: Callable[[str], None],
) -> Evidence:
    """Run a cluster under client load, inject the faults in `run`, and check the results.

    If nodes misbehave, the returned object lists the violations; no exception is raised.
    """
    async with running_nodes(network, directory, run.settings) as nodes:
        injector = FaultInjector(network, nodes, client_hosts)
        violations: list[str] = []
        begin_ns = time.monotonic_ns()
        healed_ns = recovered_ns = begin_ns
        async with working_clients(network, client_hosts, nodes, directory, run.seed) as clients:
            etcd = EtcdClients(nodes, run.seed)
            try:
                await _watched(nodes, clients, injector.execute(run.schedule), report_progress)
                healed_ns = time.monotonic_ns()
                await _watched(nodes, clients, _recover(clients, healed_ns), report_progress)
            except RunAborted as aborted:
                violations.append(str(aborted))
            recovered_ns = time.monotonic_ns()
            await asyncio.gather(*(client.end() for client in clients))
        etcd_violations = await etcd.finish()
        records = read(client.history for client in clients)
        report_progress(
            f"{len(records)} operations; reading the final state and checking the histories"
        )
        final: list[Record] = []
        ledger: dict[bytes, bytes] | None = None
        try:
            final, ledger = await _final_reads(nodes, records)
        except RunAborted as aborted:
            violations.append(str(aborted))
        (directory / "final.jsonl").write_text("".join(record.line() for record in final))
        nodes.inspect()
        for name in nodes.names:
            await nodes.terminate(name)
        result = check_histories(records, final, ledger)
        violations += [*result.violations, *etcd_violations, *nodes.violations, *nodes.errors()]
        violations += _memory(nodes)
        return Evidence(
            run=run,
            begin_ns=begin_ns,
            healed_ns=healed_ns,
            recovered_ns=recovered_ns,
            end_ns=time.monotonic_ns(),
            records=tuple(records),
            injected=tuple(
                sorted(injector.injected, key=lambda injected_fault: injected_fault.begin_ns)
            ),
            leaderships=tuple(
                leadership for log in nodes.logs.values() for leadership in log.leaderships
            ),
            resident_bytes_max=nodes.resident_bytes_max,
            result=result,
            etcd_responses=etcd.responses,
            violations=tuple(violations),
        )


@contextlib.asynccontextmanager
async def working_clients(
    network: Network, hosts: Sequence[str], nodes: Nodes, directory: Path, seed: int
) -> AsyncIterator[list[ClientProcess]]:
    """Run a client process on each host for the duration of the block."""
    clients: list[ClientProcess] = []
    try:
        for number, host in enumerate(hosts):
            history = directory / f"{host}.jsonl"
            numbers = (number * 100, WORKERS, seed)
            clients.append(
                await start_clients(network, host, nodes.cluster.endpoints, history, numbers)
            )
        yield clients
    finally:
        for client in clients:
            await client.kill()


async def _watched(
    nodes: Nodes,
    clients: Sequence[ClientProcess],
    work: Coroutine[None, None, None],
    report_progress: Callable[[str], None],
) -> None:
    """Run `work` while monitoring all processes. Raise RunAborted if a node or client exits."""
    task = asyncio.create_task(work)
    began = time.monotonic()
    try:
        while not task.done():
            await asyncio.wait({task}, timeout=INSPECTION_SECONDS)
            nodes.inspect()
            report_progress(progress_line(time.monotonic() - began, nodes.leader(), clients))
            if nodes.violations or not all(client.running for client in clients):
                raise RunAborted("the run was aborted because a node or client process failed")
        await task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def progress_line(seconds: float, leader: str | None, clients: Sequence[ClientProcess]) -> str:
    """Return a one-line progress summary."""
    acknowledged = sum(client.progress.acknowledged for client in clients)
    unknown = sum(client.progress.unknown for client in clients)
    failed = sum(client.progress.failed for client in clients)
    return (
        f"{seconds:6.1f} s  leader {leader or '-':3}  {acknowledged:7,} acknowledged  "
        f"{failed:5,} failed  {unknown:5,} unknown"
    )


async def _recover(clients: Sequence[ClientProcess], healed_ns: int) -> None:
    """Wait until every client process completes a write and a read begun after `healed_ns`.

    Raise RunAborted on timeout.
    """

    def has_recovered(progress: Progress) -> bool:
        return min(progress.written_at_ns, progress.read_at_ns) > healed_ns

    async def wait_for_recovery(client: ClientProcess) -> None:
        while not has_recovered(client.progress):
            client.progress_received.clear()
            await client.progress_received.wait()

    try:
        async with asyncio.timeout(RECOVERY_SECONDS_MAX):
            await asyncio.gather(*map(wait_for_recovery, clients))
    except TimeoutError:
        late = [client.host for client in clients if not has_recovered(client.progress)]
        raise RunAborted(
            f"{' and '.join(late)} still could not read and write {RECOVERY_SECONDS_MAX:g} s "
            "after the last fault ended"
        ) from None


async def _final_reads(
    nodes: Nodes, records: Sequence[Record]
) -> tuple[list[Record], dict[bytes, bytes]]:
    """Read all keys with linearizable reads at the end of the run.

    Raise RunAborted if a read fails.
    """
    generations = {generation_of(record.operation) for record in records} - {None}
    final: list[Record] = []
    try:
        async with nodes.cluster.client() as kv:
            ledger = {item.key: item.value async for item in kv.scan(prefix=LEDGER)}
            for generation in sorted(filter(None, generations)):
                final.append(await attempt(kv, FINAL_CLIENT, scan_of(generation)))
                if final[-1].error:
                    raise RunAborted(f"reading the final state failed: {final[-1].error}")
    except KvorumError as error:
        raise RunAborted(f"reading the final state failed: {error}") from None
    return final, ledger


def _memory(nodes: Nodes) -> list[str]:
    return [
        f"{name} used {resident >> 20} MiB of memory; the limit is {RESIDENT_BYTES_MAX >> 20} MiB"
        for name, resident in nodes.resident_bytes_max.items()
        if resident > RESIDENT_BYTES_MAX
    ]
