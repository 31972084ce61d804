"""Measure one partition that holds many gigabytes of incompressible 8 KiB values.

The phases run in this order, which keeps the disk use low:

1. Load one node with all the data, and a control node with a tenth of it.
2. Measure put and get latency on the two nodes in alternating rounds. The idle node is paused with
   SIGSTOP, so that each node does its background work only while it is being measured.
3. Count and list the keys, and restart the node after SIGTERM and after SIGKILL.
4. Compact the history and reclaim its space.
5. Add one or two replicas, as the free space allows, and remove them again.
6. Save a backup and restore it.
7. Delete half of the keys, compact the history and reclaim its space.

With ``--keep DIR``, only phases 1 and 2 run, and later runs reuse the data in DIR.

A client writes at a constant rate during the compactions, catch-ups, backup and deletion. The nodes
use default options, except that `snapshot_bytes_per_second` is too high to limit the transfer.
"""

import asyncio
import contextlib
import random
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from bench.machine import resident_megabytes
from kvorum import AsyncClient, InvalidRequest, Unavailable
from kvorum_server.config import GIB, KIB, MIB, Config
from tests.kit.cluster import Cluster, NodeProcess, loopback

VALUE_BYTES = 8 * KIB
GROUP = 1
PREFIX = b"data/"
LOAD_BATCH = 256
PUTS_PER_SECOND = 100
"""The rate of the background writes during compactions, catch-ups, backup and deletion."""
WARM_UP_CALLS = 20
TIMEOUT_SECONDS = 900.0
POLL_SECONDS = 0.1
OPTIONS = ("--snapshot-bytes-per-second", "1GiB")

SPACE_FACTORS = {3: 4.5, 2: 3.5}
"""The peak disk use by number of nodes, as a multiple of the data size."""
LOG_SPACE_BYTES = 512 * MIB
"""The disk use that does not depend on the data size."""


@dataclass(frozen=True, slots=True)
class Result:
    """One measurement. If it was repeated, `value` is the median of `rounds`."""

    name: str
    value: float
    unit: str
    rounds: list[float] = field(default_factory=list)

    def describe(self) -> str:
        """Return the measurement as one line."""
        number = f"{self.value:,}" if isinstance(self.value, int) else f"{self.value:,.2f}"
        spread = f" ({min(self.rounds):.2f}..{max(self.rounds):.2f})" if self.rounds else ""
        return f"{self.name}: {number} {self.unit}{spread}"


async def measure(
    directory: Path,
    gib: float,
    seconds: float,
    rounds: int,
    log: Callable[[str], None],
    *,
    keeps: bool = False,
) -> list[Result]:
    """Run all phases with `gib` GiB of values, and print each result as soon as it is known.

    Exit with a message if the disk is too small or SIGTERM arrives.
    """
    size_bytes = int(gib * GIB)
    nodes = nodes_that_fit(size_bytes, shutil.disk_usage(directory).free)
    log(f"{gib:g} GiB on up to {nodes} nodes, started with {' '.join(OPTIONS)}")
    run = _Run(directory, max(10, size_bytes // VALUE_BYTES), log, keeps)
    phases = asyncio.create_task(run.phases(nodes, seconds, rounds))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, phases.cancel)
    try:
        while not phases.done():
            if shutil.disk_usage(directory).free < size_bytes:
                sys.exit(f"less than {gib:g} GiB of disk space is left; use a smaller --gib")
            await asyncio.wait([phases], timeout=POLL_SECONDS)
        if phases.cancelled():
            sys.exit("stopped by SIGTERM")
        phases.result()
    finally:
        phases.cancel()
        await asyncio.wait([phases])
        for node in run.nodes:
            node.end()
    return run.results


def nodes_that_fit(size_bytes: int, free_bytes: int) -> int:
    """Return how many nodes can hold `size_bytes` of values, if as much again must stay free.

    Exit with a message if `free_bytes` is too little for two nodes.
    """
    for nodes, factor in SPACE_FACTORS.items():
        needed = (factor + 1) * size_bytes + LOG_SPACE_BYTES
        if needed <= free_bytes:
            return nodes
    sys.exit(
        f"the benchmark needs {needed / GIB:.1f} GiB of free disk space, but only "
        f"{free_bytes / GIB:.1f} GiB is free; use a smaller --gib or another --directory"
    )


def memory_bound_bytes(size_bytes: int) -> int:
    """Return the bound in docs/operate/sizing.md for one partition with default options."""
    config = Config()
    caches = config.row_cache_bytes + config.block_cache_bytes
    log = 2 * (config.log_bytes_max + config.checkpoint_bytes)
    indexes = min(size_bytes // 100, 720_000_000)
    return 129 * MIB + caches + 7 * config.memtable_bytes + log + indexes


class _Run:
    """The nodes and results of one run of the benchmark."""

    def __init__(self, directory: Path, keys: int, log: Callable[[str], None], keeps: bool) -> None:
        self._keeps = keeps
        self.results: list[Result] = []
        self.nodes: list[NodeProcess] = []
        """Every node that was started."""
        self._directory = directory
        self._keys = keys
        self._log = log
        self._cluster = self._new_cluster("large")
        self._node = self._cluster.nodes[0]

    async def phases(self, nodes: int, seconds: float, rounds: int) -> None:
        """Run the phases in the order that the module describes."""
        self._report("memory bound", memory_bound_bytes(self._keys * VALUE_BYTES) // MIB, "MiB")
        with self._timed("load"):
            await self._start_loaded(self._cluster, self._keys)
        self._report_disk("after loading")
        await self._compare_latency(seconds, rounds)
        if self._keeps:
            return
        await self._read_keys()
        self._report_memory("until the restart", self._node)
        await self._restart(signal.SIGTERM)
        await self._restart(signal.SIGKILL)
        async with self._cluster.client(timeout=TIMEOUT_SECONDS) as kv:
            await self._compact(kv, "the history")
            await self._replicate(kv, nodes)
            await self._back_up_and_restore()
            await self._delete_half(kv)
        self._report_memory("since the restart", self._node)

    async def _start_loaded(self, cluster: Cluster, keys: int) -> None:
        """Start `cluster`, and load `keys` keys unless an earlier run has done that."""
        marker = cluster.nodes[0].data.with_name(f"loaded-{keys}")
        cluster.start()
        if not marker.exists():
            await load(cluster, keys)
            marker.touch()
        await cluster.ready()

    async def _compare_latency(self, seconds: float, rounds: int) -> None:
        self._node.signal(signal.SIGSTOP)
        control = self._new_cluster("control")
        await self._start_loaded(control, self._keys // 10)
        control.nodes[0].signal(signal.SIGSTOP)
        sides = {"a tenth": (control, self._keys // 10), "full size": (self._cluster, self._keys)}
        p99: dict[tuple[str, str], list[float]] = {}
        for _ in range(rounds):
            for side, (cluster, keys) in sides.items():
                cluster.nodes[0].signal(signal.SIGCONT)
                for operation, latencies in (await _latencies(cluster, keys, seconds)).items():
                    p99.setdefault((operation, side), []).append(_p99(latencies))
                cluster.nodes[0].signal(signal.SIGSTOP)
        if not self._keeps:
            _discard(control.nodes[0])
        self._node.signal(signal.SIGCONT)
        for operation in ("put", "get"):
            small, large = (p99[operation, side] for side in sides)
            ratios = [full / tenth for tenth, full in zip(small, large, strict=True)]
            self._report(f"{operation} p99 at a tenth", median(small), "ms", small)
            self._report(f"{operation} p99 at full size", median(large), "ms", large)
            self._report(f"{operation} p99 ratio", median(ratios), "x", ratios)

    async def _read_keys(self) -> None:
        async with self._cluster.client(timeout=TIMEOUT_SECONDS) as kv:
            with self._timed("count the keys"):
                self._verify(await kv.count(prefix=PREFIX), "after loading", self._keys)
            listed = 0
            with self._timed("list the keys"):
                async for _ in kv.scan(prefix=PREFIX, keys_only=True):
                    listed += 1
        assert listed == self._keys, f"listed {listed} of {self._keys} keys"

    async def _restart(self, number: signal.Signals) -> None:
        self._node.signal(number)
        await asyncio.to_thread(self._node.wait)
        with self._timed(f"restart after {number.name}"):
            self._node.start()
            async with self._cluster.client(timeout=TIMEOUT_SECONDS) as kv:
                item = await kv.get(key(self._keys - 1))
                assert item is not None, "the last key is missing after the restart"
                await kv.put(item.key, item.value)

    async def _compact(self, kv: AsyncClient, what: str) -> None:
        async with self._under_writes(f"compact {what}"):
            await kv.compact(await kv.current_revision(), reclaim=True)
        self._report_disk(f"after compacting {what}")

    async def _replicate(self, kv: AsyncClient, nodes: int) -> None:
        """Measure how new voters catch up, adding them one at a time, and then remove them."""
        added = []
        for number, addresses in enumerate(loopback(nodes - 1), start=2):
            arguments = ["--join", self._node.address, *OPTIONS]
            node = NodeProcess(f"n{number}", addresses, self._node.data.parent, arguments)
            self.nodes.append(node)
            added.append(node)
            async with self._under_writes(f"catch-up of {node.name}"):
                await kv.add_member(node.name, node.address)
                node.start()
                await wait_for_voters(kv, number, [self._node, *added])
            # The leader serves reads, so `_count_on` makes the new node lead to check its copy.
            self._verify(await _count_on(kv, node), f"on {node.name}", self._keys)
            await _make_leader(kv, self._node)
            self._report_memory(f"of {node.name}", node)
        while added:
            node = added.pop()
            await _remove(kv, node)
            await wait_for_voters(kv, 1 + len(added), [self._node, *added])
            _discard(node)

    async def _back_up_and_restore(self) -> None:
        file = self._directory / "backup.kvb"
        async with self._under_writes("backup"):
            save = ("backup", "save", str(file), "--endpoints", self._node.address)
            await self._run_program("backup", "kvorum", *save)
        self._report("backup file", file.stat().st_size / GIB, "GiB")
        restored = self._new_cluster("restored")
        node = restored.nodes[0]
        target = ("--data", str(node.data), "--name", node.name, "--token", "bench")
        cluster = ("--initial-cluster", restored.initial, "--replicas", "1")
        with self._timed("restore"):
            await self._run_program(
                "restore", "kvorum_server", "restore", *target, *cluster, str(file)
            )
        file.unlink()
        async with restored.client(timeout=TIMEOUT_SECONDS) as kv:
            with self._timed("first put after the restore"):
                node.start()
                await kv.put("writes/0", _value())
            self._verify(await kv.count(prefix=PREFIX), "after the restore", self._keys)
        _discard(node)

    async def _delete_half(self, kv: AsyncClient) -> None:
        before = self._report_disk("before the deletion")
        async with self._under_writes("delete half"):
            await kv.delete_range(key(0), key(self._keys // 2))
        await self._compact(kv, "the deletion")
        returned = before - disk_bytes(self._node.data)
        self._report("space returned", 100 * returned / before, "%")
        self._verify(
            await kv.count(prefix=PREFIX), "after the deletion", self._keys - self._keys // 2
        )

    async def _run_program(self, name: str, module: str, *arguments: str) -> None:
        """Run the Python `module` to completion, and report its peak memory under `name`."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", module, *arguments, stdout=asyncio.subprocess.DEVNULL
        )
        peak = 0
        try:
            while process.returncode is None:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                    peak = max(peak, _peak_mib(process.pid))
                await asyncio.sleep(POLL_SECONDS)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        assert process.returncode == 0, f"the {name} exited with code {process.returncode}"
        self._report(f"peak memory of the {name} process", peak, "MiB")

    def _verify(self, count: int, where: str, expected: int) -> None:
        assert count == expected, f"found {count} keys {where}, expected {expected}"
        self._report(f"keys {where}", count, "keys")

    @contextlib.contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        self._log(f"{name} ...")
        started = time.monotonic()
        yield
        self._report(name, time.monotonic() - started, "s")

    @contextlib.asynccontextmanager
    async def _under_writes(self, name: str) -> AsyncIterator[None]:
        """Time the block while a client writes, and report the latency of those writes."""
        finished = asyncio.Event()
        async with self._cluster.client(timeout=TIMEOUT_SECONDS) as kv:
            await kv.put("writes/0", _value())  # connects and opens a session
            writer = asyncio.create_task(_write_until(kv, finished))
            try:
                with self._timed(name):
                    yield
                finished.set()
                latencies = await writer
            finally:
                writer.cancel()
        self._report(f"{name}, put p99", _p99(latencies), "ms")
        self._report(f"{name}, slowest put", max(latencies), "ms")

    def _new_cluster(self, name: str) -> Cluster:
        (self._directory / name).mkdir(exist_ok=True)
        cluster = Cluster(self._directory / name, 1, options=OPTIONS)
        self.nodes += cluster.nodes
        return cluster

    def _report(
        self, name: str, value: float, unit: str, rounds: list[float] | None = None
    ) -> None:
        self.results.append(Result(name, value, unit, rounds or []))
        print(self.results[-1].describe(), flush=True)

    def _report_disk(self, when: str) -> int:
        used = disk_bytes(self._node.data)
        self._report(f"disk use {when}", used / GIB, "GiB")
        return used

    def _report_memory(self, when: str, node: NodeProcess) -> None:
        self._report(f"peak memory {when}", _peak_mib(node.pid), "MiB")


def key(number: int) -> bytes:
    """Return the key with this number."""
    return b"%s%010d" % (PREFIX, number)


def _value() -> bytes:
    return random.randbytes(VALUE_BYTES)


async def load(cluster: Cluster, keys: int) -> None:
    """Write `keys` keys in random order, the hardest order for RocksDB."""
    numbers = random.sample(range(keys), keys)
    batches = (numbers[first : first + LOAD_BATCH] for first in range(0, keys, LOAD_BATCH))

    async def write_batches(kv: AsyncClient) -> None:
        for batch in batches:
            await kv.put_many({key(number): _value() for number in batch})

    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        await asyncio.gather(write_batches(kv), write_batches(kv))


async def _latencies(cluster: Cluster, keys: int, seconds: float) -> dict[str, list[float]]:
    """Alternate puts and gets of random keys, one at a time. Return their latencies in ms."""
    puts: list[float] = []
    gets: list[float] = []
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        for _ in range(WARM_UP_CALLS):
            await kv.put(key(random.randrange(keys)), _value())
        deadline = time.perf_counter() + seconds
        while not puts or time.perf_counter() < deadline:
            written, read = key(random.randrange(keys)), key(random.randrange(keys))
            value = _value()
            started = time.perf_counter()
            await kv.put(written, value)
            between = time.perf_counter()
            await kv.get(read)
            gets.append((time.perf_counter() - between) * 1000)
            puts.append((between - started) * 1000)
    return {"put": puts, "get": gets}


async def _write_until(kv: AsyncClient, finished: asyncio.Event) -> list[float]:
    """Send puts at a constant rate until `finished` is set. Return their latencies in ms."""
    latencies: list[float] = []

    async def put(number: int) -> None:
        started = time.perf_counter()
        await kv.put(f"writes/{number % 1000}", _value())
        latencies.append((time.perf_counter() - started) * 1000)

    async with asyncio.TaskGroup() as puts:
        number, started = 0, time.monotonic()
        while not number or not finished.is_set():
            puts.create_task(put(number))
            number += 1
            await asyncio.sleep(started + number / PUTS_PER_SECOND - time.monotonic())
    return latencies


async def wait_for_voters(kv: AsyncClient, count: int, nodes: list[NodeProcess]) -> None:
    """Wait until every group has `count` voters. Fail if one of `nodes` exits."""
    while True:
        for node in nodes:
            assert node.running, f"{node.name} has exited:\n{node.log[-2000:]}"
        membership = await kv.membership()
        if membership.settled and all(len(group.voters) == count for group in membership.groups):
            return
        await asyncio.sleep(POLL_SECONDS)


async def _count_on(kv: AsyncClient, node: NodeProcess) -> int:
    """Count the keys while `node` leads. Retry if another node took over meanwhile."""
    while True:
        term = await _make_leader(kv, node)
        count = await kv.count(prefix=PREFIX)
        if await _make_leader(kv, node) == term:
            return count


async def _make_leader(kv: AsyncClient, node: NodeProcess) -> int:
    """Transfer the leadership to `node`, unless it already leads, and return its term."""
    while True:
        for replica in (await kv.status(node.address)).groups:
            if replica.group == GROUP and replica.role == "leader":
                return replica.term
        with contextlib.suppress(Unavailable):  # an election is in progress
            await kv.transfer_leadership(GROUP, node.name)
        await asyncio.sleep(POLL_SECONDS)


async def _remove(kv: AsyncClient, node: NodeProcess) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        # The cluster rejects the removal while one of the remaining nodes is stalled.
        while any(member.name == node.name and not member.leaving for member in await kv.members()):
            with contextlib.suppress(InvalidRequest):
                await kv.remove_member(node.name)
            await asyncio.sleep(POLL_SECONDS)


def _discard(node: NodeProcess) -> None:
    node.end()
    shutil.rmtree(node.data)


def _p99(latencies: list[float]) -> float:
    return sorted(latencies)[len(latencies) * 99 // 100]


def _peak_mib(process: int) -> int:
    return round(resident_megabytes(process, peak=True) * 1e6 / MIB)


def disk_bytes(directory: Path) -> int:
    """Return the disk space that the files under `directory` use."""
    total = 0
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
            total += file.stat().st_blocks * 512
    return total
