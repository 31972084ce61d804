"""Compare kvorum with etcd through etcd's API: with gRPC load generators and with kube-apiserver.

The Kubernetes rows use two new clusters, with one API server each. They create Secrets, which the
API server caches, and list ConfigMaps, which it does not. Their server CPU time is that of the
store, without the API server.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from bench import grpc_serving, ratios
from bench.etcd_nodes import EtcdSystem
from bench.grpc_endpoint import ETCD, Endpoint, field, put_all
from bench.grpc_serving import Row
from bench.load import VALUE_BYTES, Costs, Measurement, measurement_of
from bench.systems import KvorumSystem
from bench.throughput import Settings
from kvorum_cli.commands.closed_loop import Samples, run_workers
from kvorum_proto.etcd_pb2 import RangeResponse
from tests.kit.api_server import ApiClient, ApiServer, config_map, raise_for_status
from tests.kit.cluster import Cluster
from tests.kit.programs import find, missing

OBJECTS = 50_000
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

ROWS = (
    *(
        Row(f"{name}-{node}-256-{tool}", operation, 256, tool, node == "leader", api=ETCD)
        for node in ("leader", "follower")
        for name, operation in (("put", "put"), ("range", "get"))
        for tool in ("h2load", "go")
    ),
    Row("kubernetes-create", "create", 32, "kubernetes"),
    Row("kubernetes-list", "list", 1, "kubernetes"),
)


async def measure(
    directory: Path,
    rows: Sequence[Row],
    settings: Settings,
    connections: int,
    objects: int,
    log: Callable[[str], None],
) -> list[ratios.Comparison]:
    """Compare kvorum with its baseline on each workload in `rows`.

    A workload is skipped if a program that it needs is not installed. `log` receives progress
    messages.
    """
    direct = [row for row in rows if row.generator != "kubernetes"]
    comparisons = await grpc_serving.measure(directory, direct, settings, connections, log)
    kubernetes = [row for row in rows if row not in direct]
    if not kubernetes:
        return comparisons
    if reason := EtcdSystem.missing() or missing("kube-apiserver"):
        log(f"skipping {len(kubernetes)} rows: {reason}")
        return comparisons
    log("kubernetes: starting two clusters and their API servers")
    async with AsyncExitStack() as stack:
        loads = await _start(directory / "kubernetes", stack)
        for row in kubernetes:
            run, run_baseline = [await load.prepare(row, objects) for load in loads]
            result = await ratios.compare(
                row.name, run, row.baseline, run_baseline, settings.rounds
            )
            log(ratios.row(result))
            comparisons.append(result)
    return comparisons


async def _start(directory: Path, stack: AsyncExitStack) -> list["_Load"]:
    """Start kvorum and etcd, each with a Kubernetes API server.

    Return two load generators: the first for kvorum, the second for etcd.
    """
    loads = []
    for store in KvorumSystem(Cluster(directory / "kvorum")), EtcdSystem(directory / "etcd"):
        own_directory = directory / store.name
        own_directory.mkdir(parents=True)
        stack.callback(store.end)
        await store.start()
        endpoints = await store.endpoints()
        options = ["--watch-cache-sizes=configmaps#0"]
        server = ApiServer(find("kube-apiserver"), own_directory / "api", endpoints, options)
        await stack.enter_context(server.started()).ready()
        api = await stack.enter_async_context(server.client())
        loads.append(_Load(api, Endpoint(ETCD, endpoints.partition(",")[0]), store.processes))
    return loads


class _Load:
    """A load generator that creates and lists objects through a Kubernetes API server.

    `store` is the API server's storage backend, and `servers` are the PIDs of that backend.
    """

    def __init__(self, api: ApiClient, store: Endpoint, servers: Sequence[int]) -> None:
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
        samples, before = Samples(), Costs.until_now(self._servers)
        await run_workers([calls] * workers, ROUND_SECONDS_MAX, (), samples)
        return measurement_of(samples, Costs.until_now(self._servers) - before)

    async def _fill(self, count: int) -> None:
        """Create `count` ConfigMaps: one through the API server, the rest directly in storage."""
        first, store = next(self._names), self._store
        await self._api.call("POST", CONFIG_MAPS, config_map(first, VALUE))
        reply = await asyncio.to_thread(store.call, ETCD.get, field(1, KEY_PREFIX + first.encode()))
        value = RangeResponse.FromString(reply).kvs[0].value
        # All names have the same length, so replacing the name keeps the protobuf value valid.
        puts = (
            field(1, KEY_PREFIX + name) + field(2, value.replace(first.encode(), name))
            for name in map(str.encode, itertools.islice(self._names, count - 1))
        )
        await asyncio.to_thread(put_all, store, puts)

    async def _list(self, count: int) -> Measurement:
        """List all `count` ConfigMaps in pages, and return the measurement.

        Each object counts as one operation, whose latency is the time to fetch its page.
        """
        samples, before = Samples(), Costs.until_now(self._servers)
        token = ""
        while True:
            began, query = time.monotonic_ns(), {"limit": str(PAGE_OBJECTS), "continue": token}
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
