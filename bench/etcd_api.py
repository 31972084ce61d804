"""Compare kvorum with etcd through etcd's API: with its Go client and with kube-apiserver.

The Kubernetes rows use two new clusters, with one API server each. They create Secrets, which the
API server caches, and list ConfigMaps, which it does not. Their server CPU time is that of the
store, without the API server.

``python`` runs the Go client's rows against nodes on this interpreter and on --python, which needs
its own compiled server.
"""

import asyncio
import itertools
import math
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from bench import go_client, ratios
from bench.etcd_nodes import EtcdSystem
from bench.load import VALUE_BYTES, Costs, Measurement, measurement_of
from bench.ratios import Row, Settings
from bench.systems import KvorumSystem
from kvorum_cli.commands.closed_loop import Samples, run_workers
from kvorum_proto.etcd_pb2 import PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest
from tests.kit.api_server import ApiClient, ApiServer, config_map, raise_for_status
from tests.kit.cluster import Cluster
from tests.kit.programs import find, missing

OBJECTS = 10_000
"""The default number of objects that the list benchmark reads.

The create benchmark writes a tenth as many objects each time it runs.
"""
WARM_UP_OBJECTS = 200
PAGE_OBJECTS = 500
"""The page size of kubectl and of client-go's pager."""
ROUND_SECONDS_MAX = 3_600
VALUE = "x" * VALUE_BYTES
SECRETS = "/api/v1/namespaces/default/secrets"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
KEY_PREFIX = b"/registry/configmaps/default/"
PROTOBUF = {"Accept": "application/vnd.kubernetes.protobuf"}
PROTOBUF_PREFIX = b"k8s\0"
FILL_IN_FLIGHT = 64
TXN_OPERATIONS_MAX = 128
"""The default limit of etcd."""
TIMEOUT_SECONDS = 30

GO_ROWS = tuple(
    Row(f"{operation}-{in_flight}-go", operation, in_flight, "go")
    for operation, counts in (
        ("get", (1, 256)),
        ("prefix", (64,)),
        ("list", (1,)),
        ("count", (1,)),
        ("mixed", (1,)),
        ("put", (1, 16, 256)),
        ("update", (16, 128)),
        ("lock", (16,)),
        ("keepalive", (64,)),
    )
    for in_flight in counts
)
ROWS = (
    *GO_ROWS,
    Row("kubernetes-create", "create", 32, "kubernetes"),
    Row("kubernetes-list", "list", 1, "kubernetes"),
)

Store = KvorumSystem | EtcdSystem
Prepare = Callable[[Row], Awaitable[ratios.Run]]
"""Sets up a workload on one store, and returns a function that measures it once."""
Start = Callable[[Store, AsyncExitStack], Awaitable[Prepare]]
"""Starts a load generator for one store."""


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    etcd: str,
    objects: int,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Compare kvorum with the program `etcd` on each workload in `rows`.

    A workload is skipped if a program that it needs is not installed.
    """
    generators = (
        ("go", go_client.missing(), partial(_start_go, directory, settings)),
        ("kubernetes", missing("kube-apiserver"), partial(_start_kubernetes, directory, objects)),
    )
    comparisons = []
    for name, missing_generator, start in generators:
        selected = [row for row in rows if row.setup == name]
        if not selected:
            continue
        if reason := missing_generator or EtcdSystem.missing(etcd):
            log(f"skipping {len(selected)} rows: {reason}")
            continue
        log(f"{name}: starting two clusters")
        home = directory / name
        home.mkdir()
        other = EtcdSystem(home, etcd)
        stores = (KvorumSystem(Cluster(home)), other)
        comparisons += await _compare(stores, other.release(), start, selected, settings, log)
    return comparisons


async def against_revision(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    packages: Path,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Compare this revision with the server in the directory `packages`, using the Go client."""
    other = KvorumSystem(_cluster(directory / "baseline"), packages)
    return await _against_kvorum(directory, other, ratios.OTHER_REVISION, rows, settings, log)


async def against_python(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    python: str,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Compare these nodes with those that are installed for the interpreter `python`."""
    other = KvorumSystem(_cluster(directory / "baseline"))
    for node in other.cluster.nodes:
        node.python = python
        node.variables["PYTHONPATH"] = ""
    version = subprocess.run([python, "--version"], capture_output=True, text=True, check=True)
    return await _against_kvorum(directory, other, version.stdout.strip(), rows, settings, log)


def _cluster(directory: Path) -> Cluster:
    directory.mkdir()
    return Cluster(directory)


async def _against_kvorum(
    directory: Path,
    other: KvorumSystem,
    name: str,
    rows: Sequence[Row],
    settings: Settings,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    if reason := go_client.missing():
        log(f"skipping {len(rows)} rows: {reason}")
        return []
    stores = (KvorumSystem(_cluster(directory / "current")), other)
    start = partial(_start_go, directory, settings)
    return await _compare(stores, name, start, rows, settings, log)


async def _compare(
    stores: Sequence[Store],
    baseline_name: str,
    start: Start,
    rows: Sequence[Row],
    settings: Settings,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Start both `stores`, and compare the first with the second."""
    comparisons = []
    async with AsyncExitStack() as stack:
        sides = []
        for store in stores:
            stack.callback(store.end)
            await store.start()
            sides.append(await start(store, stack))
        for row in rows:
            run, baseline = [await prepare(row) for prepare in sides]
            result = await ratios.compare(row.name, run, baseline_name, baseline, settings.rounds)
            log(ratios.row(result))
            comparisons.append(result)
    return comparisons


def mean_lines(comparisons: Sequence[ratios.Comparison]) -> Iterator[str]:
    """Yield the geometric mean of the Go client's rows, if there are any."""
    if rows := [one for one in comparisons if one.name.endswith("-go")]:
        yield f"Geometric mean of {len(rows)} workloads of the Go client: {ratios.mean(rows)}"


async def _start_go(
    directory: Path, settings: Settings, store: Store, stack: AsyncExitStack
) -> Prepare:
    program = go_client.build(directory)
    endpoints = await store.endpoints()

    def command(operation: str, in_flight: int) -> list[str]:
        arguments = (program, endpoints, operation, in_flight, settings.seconds, settings.keys)
        return list(map(str, arguments))

    async def prepare(row: Row) -> ratios.Run:
        job = settings.job(row, store.processes)
        return partial(go_client.measure, command(row.operation, row.in_flight), job)

    await asyncio.to_thread(subprocess.run, command("fill", FILL_IN_FLIGHT), check=True)
    return prepare


async def _start_kubernetes(
    directory: Path, objects: int, store: Store, stack: AsyncExitStack
) -> Prepare:
    endpoints = await store.endpoints()
    options = ["--watch-cache-sizes=configmaps#0"]
    server = ApiServer(find("kube-apiserver"), directory / f"{store.name}-api", endpoints, options)
    await stack.enter_context(server.started()).ready()
    api = await stack.enter_async_context(server.client())
    load = _Load(api, endpoints.partition(",")[0], store.processes)
    return partial(load.prepare, objects=objects)


class _Load:
    """A load generator that creates and lists objects through a Kubernetes API server.

    `store` is an address of the API server's storage backend, and `servers` are its PIDs.
    """

    def __init__(self, api: ApiClient, store: str, servers: Sequence[int]) -> None:
        self._api = api
        self._store = store
        self._servers = servers
        self._names = (f"object-{number:012}" for number in itertools.count())

    async def prepare(self, row: Row, objects: int) -> ratios.Run:
        """Set up the workload `row`, and return a function that measures it once."""
        if row.operation == "list":
            await self._fill(objects)
            return partial(self._list, objects)
        count = math.ceil(objects / 10)
        await self._create(min(count, WARM_UP_OBJECTS), row.in_flight)
        return partial(self._create, count, row.in_flight)

    async def _create_secret(self, name: str) -> None:
        item = {"metadata": {"name": name}, "stringData": {"value": VALUE}}
        async with self._api.session.post(SECRETS, json=item, headers=PROTOBUF) as response:
            await raise_for_status(response)
            await response.read()

    async def _create(self, count: int, workers: int) -> Measurement:
        names = itertools.islice(self._names, count)
        calls = (partial(self._create_secret, name) for name in names)
        samples = Samples()
        before = Costs.until_now(self._servers)
        await run_workers([calls] * workers, ROUND_SECONDS_MAX, (), samples)
        return measurement_of(samples, Costs.until_now(self._servers) - before)

    async def _fill(self, count: int) -> None:
        """Create `count` ConfigMaps: one through the API server, the rest directly in storage."""
        first = next(self._names)
        await self._api.call("POST", CONFIG_MAPS, config_map(first, VALUE))
        await asyncio.to_thread(self._copy, first.encode(), count - 1)

    def _copy(self, original: bytes, count: int) -> None:
        names = map(str.encode, itertools.islice(self._names, count))
        with grpc.insecure_channel(self._store, [("grpc.enable_http_proxy", 0)]) as channel:
            get = channel.unary_unary(
                "/etcdserverpb.KV/Range", RangeRequest.SerializeToString, RangeResponse.FromString
            )
            txn = channel.unary_unary("/etcdserverpb.KV/Txn", TxnRequest.SerializeToString, None)
            value = get(RangeRequest(key=KEY_PREFIX + original), TIMEOUT_SECONDS).kvs[0].value
            # All names have the same length, so replacing the name keeps the protobuf value valid.
            puts = (
                PutRequest(key=KEY_PREFIX + name, value=value.replace(original, name))
                for name in names
            )
            while batch := list(itertools.islice(puts, TXN_OPERATIONS_MAX)):
                operations = [RequestOp(request_put=put) for put in batch]
                txn(TxnRequest(success=operations), TIMEOUT_SECONDS)

    async def _list(self, count: int) -> Measurement:
        """List all `count` ConfigMaps in pages, and return the measurement.

        Each object counts as one operation, whose latency is the time to fetch its page.
        """
        samples = Samples()
        before = Costs.until_now(self._servers)
        token = ""
        while True:
            began = time.monotonic_ns()
            query = {"limit": str(PAGE_OBJECTS), "continue": token}
            async with self._api.session.get(CONFIG_MAPS, params=query, headers=PROTOBUF) as page:
                await raise_for_status(page)
                items, token = _parse_page(await page.read())
            samples.began_ns.extend([began] * items)
            samples.ended_ns.extend([time.monotonic_ns()] * items)
            if not token:
                break
        costs = Costs.until_now(self._servers) - before
        assert len(samples.ended_ns) == count, f"listed {len(samples.ended_ns)} of {count} objects"
        return measurement_of(samples, costs)


def _parse_page(body: bytes) -> tuple[int, str]:
    """Return the number of items and the continue token of a list in Kubernetes' protobuf form."""
    (listed,) = _fields(body.removeprefix(PROTOBUF_PREFIX), 2)  # runtime.Unknown.raw
    (metadata,) = _fields(listed, 1)
    return len(_fields(listed, 2)), b"".join(_fields(metadata, 3)).decode()


def _fields(message: bytes, number: int) -> list[bytes]:
    fields = UnknownFieldSet(Empty.FromString(message))
    each = (fields[index] for index in range(len(fields)))
    return [one.data for one in each if one.field_number == number]
