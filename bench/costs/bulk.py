"""Workloads that do something once per key.

etcd's client is grpcio. It reads a range in one call, and writes or reads single keys in txns.
etcd has no import and no revert, so those baselines are the few lines that a user would write.
"""

import base64
import json
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from typing import Any, NamedTuple

import grpc

from bench.costs.trial import TIMEOUT_SECONDS, Trial
from kvorum import Client
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from tests.kit.etcd_stub import UNLIMITED, EtcdStub

PREFIX, PREFIX_END = b"data/", b"data0"
ETCD_TXN_OPERATIONS = 128
LISTED_KEYS = 1000


class EtcdClient:
    """The calls of etcd's API that the workloads need. kvorum serves them too."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self._stub = EtcdStub(channel)

    def put_many(self, items: Mapping[bytes, bytes]) -> None:
        self._txns([{"request_put": {"key": key, "value": value}} for key, value in items.items()])

    def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        txns = self._txns([{"request_range": {"key": key}} for key in keys])
        ranges = (response.response_range for txn in txns for response in txn.responses)
        return {item.key: item.value for found in ranges for item in found.kvs}

    def _txns(self, operations: list[dict[str, Any]]) -> list[etcd.TxnResponse]:
        return [
            self._stub.Txn(etcd.TxnRequest(success=operations[first : first + ETCD_TXN_OPERATIONS]))
            for first in range(0, len(operations), ETCD_TXN_OPERATIONS)
        ]

    def range(self, revision: int = 0) -> etcd.RangeResponse:
        request = etcd.RangeRequest(key=PREFIX, range_end=PREFIX_END, revision=revision)
        return self._stub.Range(request)

    def scan(self, revision: int = 0) -> Iterator[tuple[bytes, bytes, int]]:
        return ((item.key, item.value, item.mod_revision) for item in self.range(revision).kvs)

    def delete_prefix(self) -> None:
        self._stub.DeleteRange(etcd.DeleteRangeRequest(key=PREFIX, range_end=PREFIX_END))

    def revision(self) -> int:
        return self._stub.Range(etcd.RangeRequest(key=PREFIX)).header.revision

    def read_past_events(self, count: int) -> None:
        done = threading.Event()

        def requests() -> Iterator[etcd.WatchRequest]:
            create = etcd.WatchCreateRequest(key=PREFIX, range_end=PREFIX_END, start_revision=1)
            yield etcd.WatchRequest(create_request=create)
            done.wait()

        try:
            responses = self._stub.Watch(requests())
            _consume(islice((event for one in responses for event in one.events), count), count)
        finally:
            done.set()


class Server(NamedTuple):
    """A running server, its clients, and the data of a workload. Only kvorum serves `kv`."""

    address: str
    kv: Client
    etcd: EtcdClient
    items: dict[bytes, bytes]


@contextmanager
def _empty(trial: Trial, keys: int) -> Iterator[Server]:
    value = b"v" * trial.setup.value_bytes
    items = {PREFIX + b"%03d/%07d" % (number // 1000, number): value for number in range(keys)}
    with (
        trial.serving() as address,
        Client(address, timeout=TIMEOUT_SECONDS) as kv,
        grpc.insecure_channel(address, UNLIMITED) as channel,
    ):
        yield Server(address, kv, EtcdClient(channel), items)


@contextmanager
def _loaded(trial: Trial, keys: int) -> Iterator[Server]:
    with _empty(trial, keys) as server:
        server.etcd.put_many(server.items)
        yield server


def _consume(items: Iterable[object], expected: int) -> None:
    count = sum(1 for _ in items)
    assert count == expected, f"received {count} items instead of {expected}"


def put_many(trial: Trial) -> None:
    with _empty(trial, trial.setup.keys) as server:
        client = server.kv if trial.is_kvorum else server.etcd
        trial.timed(lambda: client.put_many(server.items))


def get_many(trial: Trial) -> None:
    with _loaded(trial, trial.setup.keys) as server:
        client = server.kv if trial.is_kvorum else server.etcd
        trial.timed(lambda: client.get_many(list(server.items)))


def scan(trial: Trial) -> None:
    with _loaded(trial, trial.setup.keys) as (_, kv, etcd_client, items):
        if trial.is_kvorum:
            trial.timed(lambda: _consume(kv.scan(prefix=PREFIX), len(items)))
        else:
            trial.timed(lambda: _consume(etcd_client.scan(), len(items)))


def view(trial: Trial) -> None:
    """Load all keys into a mapping."""
    with _loaded(trial, trial.setup.keys) as (_, kv, etcd_client, items):

        def start_view() -> None:
            with kv.view(prefix=PREFIX) as loaded:
                assert len(loaded) == len(items)

        if trial.is_kvorum:
            trial.timed(start_view)
        else:
            trial.timed(lambda: {item[0]: item for item in etcd_client.scan()})


def import_lines(trial: Trial) -> None:
    with _empty(trial, trial.setup.keys) as server:
        path = trial.directory / "keys.jsonl"
        with path.open("w") as file:
            for key, value in server.items.items():
                print(json.dumps({"key": key.decode(), "value": value.decode()}), file=file)

        def import_to_etcd() -> None:
            lines = map(json.loads, path.read_text().splitlines())
            server.etcd.put_many({line["key"].encode(): line["value"].encode() for line in lines})

        if trial.is_kvorum:
            trial.timed(lambda: _run_command(trial, server, "import", str(path)))
        else:
            trial.timed(import_to_etcd)


def delete_prefix(trial: Trial) -> None:
    with _loaded(trial, trial.setup.keys) as server:
        if trial.is_kvorum:
            trial.timed(lambda: server.kv.delete_range(prefix=PREFIX))
        else:
            trial.timed(server.etcd.delete_prefix)


def revert(trial: Trial) -> None:
    """Restore a deleted prefix."""
    with _loaded(trial, trial.setup.keys) as server:
        revision = server.etcd.revision()

        def revert_in_etcd() -> None:
            server.etcd.put_many({key: value for key, value, _ in server.etcd.scan(revision)})

        if trial.is_kvorum:
            server.kv.delete_range(prefix=PREFIX)
            command = "revert", "--prefix", PREFIX.decode(), "--to", str(revision), "--yes"
            trial.timed(lambda: _run_command(trial, server, *command))
        else:
            server.etcd.delete_prefix()
            trial.timed(revert_in_etcd)
        _consume(server.etcd.scan(), len(server.items))


def _run_command(trial: Trial, server: Server, *arguments: str) -> None:
    trial.cli("--endpoints", server.address, "--timeout", str(TIMEOUT_SECONDS), *arguments)


def _range_in_json() -> dict[str, object]:
    return {
        "key": base64.b64encode(PREFIX).decode(),
        "range_end": base64.b64encode(PREFIX_END).decode(),
    }


def gateway_list(trial: Trial) -> None:
    with _loaded(trial, LISTED_KEYS) as server, closing(HTTPConnection(server.address)) as http:

        def list_keys() -> None:
            http.request("POST", "/v3/kv/range", json.dumps(_range_in_json()))
            assert http.getresponse().read().count(b'"key"') == LISTED_KEYS

        trial.timed(list_keys, times=20)


def store_scan(trial: Trial) -> None:
    with _loaded(trial, trial.setup.keys // 5) as server:
        scan_store = server.etcd.channel.unary_stream(
            "/kvorum.v1.Store/Scan", store.ScanRequest.SerializeToString, store.Items.FromString
        )
        if trial.is_kvorum:
            trial.timed(lambda: list(scan_store(store.ScanRequest(prefix=PREFIX))), times=5)
        else:
            trial.timed(server.etcd.range, times=5)


def sdk_events(trial: Trial) -> None:
    with _loaded(trial, trial.setup.keys // 5) as (_, kv, etcd_client, items):

        def read_events() -> None:
            with kv.watch(prefix=PREFIX, from_revision=1) as watch:
                _consume(islice(watch, len(items)), len(items))

        if trial.is_kvorum:
            trial.timed(read_events)
        else:
            trial.timed(lambda: etcd_client.read_past_events(len(items)))


def rest_events(trial: Trial) -> None:
    """Read past events through REST, or through etcd's JSON gateway."""
    with (
        _loaded(trial, trial.setup.keys // 5) as server,
        closing(HTTPConnection(server.address, timeout=TIMEOUT_SECONDS)) as http,
    ):

        def read_events() -> None:
            if trial.is_kvorum:
                http.request("GET", f"/v1/watch?prefix={PREFIX.decode()}&from_revision=1")
            else:
                create = _range_in_json() | {"start_revision": 1}
                http.request("POST", "/v3/watch", json.dumps({"create_request": create}))
            marker = b"event: put" if trial.is_kvorum else b'"kv"'
            response, events = http.getresponse(), 0
            while events < len(server.items):
                line = response.readline()
                assert line, "the stream of events has ended"
                events += line.count(marker)

        trial.timed(read_events)


def queue_clear(trial: Trial) -> None:
    """Remove all jobs of a queue. The baseline is RQ."""
    payloads = [b"v" * trial.setup.value_bytes] * (trial.setup.keys // 20)
    with trial.serving() as address:
        if trial.is_kvorum:
            with Client(address, timeout=TIMEOUT_SECONDS) as kv:
                queue = kv.queue("jobs")
                queue.put_many(payloads)
                trial.timed(queue.clear)
            return
        import redis
        import rq

        with redis.Redis.from_url(f"redis://{address}") as connection:
            baseline = rq.Queue("jobs", connection=connection)
            baseline.enqueue_many([rq.Queue.prepare_data(len, [one]) for one in payloads])
            trial.timed(baseline.empty)
