"""Measure the longest silence of three nodes while one of them receives a burst of API calls.

A node's silence is the longest time that it needs to respond to ``/livez``. Like a heartbeat, that
response needs two iterations of the event loop. The silence is also reported as CPU time of the
event loop, which depends less on other processes.

Run as a program, this module sends the burst: ``python -m bench.bursts ROW ADDRESS``.
"""

import asyncio
import contextlib
import itertools
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import aiohttp
import grpc.aio
from google.protobuf import json_format

from bench.large import Results
from bench.ratios import Row
from bench.systems import ROOT, baseline_packages
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from tests.kit.cluster import Cluster, NodeProcess

CALLS = 2500
TXN_PUTS = 100
TIMEOUT_SECONDS = 120.0
SHORT_TIMEOUT_SECONDS = 2.0
PAUSE_SECONDS = 0.01

ROWS = tuple(
    Row(name, "burst", CALLS, "")
    for name in (
        "etcd-txns-leader",
        "etcd-txns-follower",
        "etcd-small-leader",
        "etcd-timeouts-leader",
        "grpc-txns-leader",
        "json-txns-leader",
        "rest-puts-leader",
    )
)
"""A name consists of the API, the kind of calls and the node that receives them. A ``small`` txn
has one put, and ``timeouts`` are txns with a deadline of SHORT_TIMEOUT_SECONDS.
"""

Call = Callable[[], Awaitable[object]]


async def measure(
    directory: Path,
    rows: Sequence[Row],
    rounds: int,
    baseline: Path | None,
    log: Callable[[str], None],
) -> Results:
    """Run each of `rows` on a new cluster, in alternation with the packages in `baseline`."""
    sides: list[tuple[str, Path | None]] = [("", None)]
    if baseline is not None:
        sides.append((", baseline", baseline_packages(baseline, directory)))
    results = Results()
    for _, row, (suffix, modules) in itertools.product(range(rounds), rows, sides):
        with tempfile.TemporaryDirectory(dir=directory) as name:
            cluster = Cluster(Path(name), options=["--partitions=1"])
            for node in cluster.nodes:
                node.modules = modules
            try:
                cluster.start()
                values = await _observe(cluster, row.name)
            finally:
                cluster.end()
        log(f"{row.name}{suffix}: {values}")
        results.add({f"{row.name}{suffix}: {label}": value for label, value in values.items()})
    return results


async def _observe(cluster: Cluster, row: str) -> dict[str, float]:
    await cluster.ready()
    await cluster.caught_up()
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    target = leader if row.endswith("leader") else follower
    term = await _term(cluster)
    silences: list[tuple[float, float]] = []
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.bursts", row, target.address),
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
    )
    async with asyncio.TaskGroup() as group:
        probes = [group.create_task(_probe(node, silences)) for node in cluster.nodes]
        output, _ = await process.communicate()
        assert process.returncode == 0, "the client failed; see its error above"
        for probe in probes:
            probe.cancel()
    seconds, failures = map(float, output.split())
    return {
        "longest silence, seconds": max(wall for wall, _ in silences),
        "longest silence, CPU seconds": max(cpu for _, cpu in silences),
        "elections": await _term(cluster) - term,
        "duration, seconds": seconds,
        "failed calls": failures,
    }


async def _term(cluster: Cluster) -> int:
    async with cluster.client() as kv:
        status = await kv.status((await cluster.leader()).address)
    return next(group.term for group in status.groups if group.group == 1)


async def _probe(node: NodeProcess, silences: list[tuple[float, float]]) -> None:
    """Poll `node` until cancelled. Add the seconds and CPU seconds of each poll to `silences`."""
    statistics = Path(f"/proc/{node.pid}/schedstat")

    def cpu_seconds() -> float:
        return int(statistics.read_text().split()[0]) / 1e9

    async with aiohttp.ClientSession(f"http://{node.address}") as session:
        while True:
            started, cpu_before = time.monotonic(), cpu_seconds()
            # A node with too many new connections may close this one.
            with contextlib.suppress(aiohttp.ClientError):
                async with session.get("/livez") as response:
                    await response.read()
            silences.append((time.monotonic() - started, cpu_seconds() - cpu_before))
            await asyncio.sleep(PAUSE_SECONDS)


# --- The client ---


def _keys(number: int, count: int = TXN_PUTS) -> list[bytes]:
    return [b"burst/%d/%d" % (number, key) for key in range(count)]


def _etcd_txn(keys: list[bytes]) -> etcd.TxnRequest:
    puts = (etcd.PutRequest(key=key, value=b"value") for key in keys)
    return etcd.TxnRequest(success=[etcd.RequestOp(request_put=put) for put in puts])


def _store_txn(keys: list[bytes]) -> store.TxnRequest:
    puts = (wire.Put(key=key, value=b"value") for key in keys)
    return store.TxnRequest(success=[wire.Operation(put=put) for put in puts])


@contextlib.asynccontextmanager
async def _grpc_calls(api: str, kind: str, address: str) -> AsyncIterator[list[Call]]:
    path = "/etcdserverpb.KV/Txn" if api == "etcd" else "/kvorum.v1.Store/Txn"
    txn_of = _etcd_txn if api == "etcd" else _store_txn
    puts = 1 if kind == "small" else TXN_PUTS
    timeout = SHORT_TIMEOUT_SECONDS if kind == "timeouts" else TIMEOUT_SECONDS
    async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        send: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(path)
        await send(txn_of([b"ready"]).SerializeToString(), timeout=TIMEOUT_SECONDS)
        requests = (txn_of(_keys(number, puts)).SerializeToString() for number in range(CALLS))
        yield [partial(send, request, timeout=timeout) for request in requests]


@contextlib.asynccontextmanager
async def _http_calls(api: str, address: str) -> AsyncIterator[list[Call]]:
    async def send(method: str, path: str, body: str) -> None:
        async with session.request(method, path, data=body) as response:
            await response.read()

    def call(number: int) -> Call:
        if api == "rest":
            return partial(send, "PUT", f"/v1/kv/burst/{number}", "value")
        body = json_format.MessageToJson(_etcd_txn(_keys(number)), indent=None)
        return partial(send, "POST", "/v3/kv/txn", body)

    connector = aiohttp.TCPConnector(limit=0)
    session = aiohttp.ClientSession(f"http://{address}", connector=connector, raise_for_status=True)
    async with session:
        yield [call(number) for number in range(CALLS)]


async def _send(row: str, address: str) -> tuple[float, int]:
    """Send the burst of `row`. Return its duration in seconds and the number of failed calls."""

    async def fails(call: Call) -> bool:
        try:
            await call()
        except grpc.aio.AioRpcError, aiohttp.ClientError:
            return True
        return False

    api, kind, _ = row.split("-")
    is_http = api in ("json", "rest")
    async with _http_calls(api, address) if is_http else _grpc_calls(api, kind, address) as calls:
        started = time.monotonic()
        failures = await asyncio.gather(*map(fails, calls))
        return time.monotonic() - started, sum(failures)


if __name__ == "__main__":
    print(*asyncio.run(_send(sys.argv[1], sys.argv[2])))
