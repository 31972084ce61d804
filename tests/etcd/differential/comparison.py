"""Sends each request to kvorum and to etcd, and raises Difference if the results differ."""

import asyncio
import contextlib
import difflib
import itertools
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import grpc

from kvorum_proto import etcd_pb2 as etcd
from tests.etcd.differential import tolerated
from tests.etcd.differential.endpoint import Difference, Failed, call
from tests.etcd.differential.tolerated import Row
from tests.etcd.differential.watches import Record, WatchStream
from tests.etcd.differential.workload import Workload, operation_of
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually
from tests.kit.etcd_server import CHANNEL_OPTIONS, running_etcd
from tests.kit.etcd_stub import EtcdStub

OPEN_WATCHES_MAX = 12
REPORT_LINES_MAX = 150
DOCUMENTED = Failed("", "rejected by kvorum only, as documented")
TAGGED = ("--partitions", "4", "--etcd-tag", "etcd")
"""Server options for four partitions, with ``--etcd-tag`` set.

That option stores all keys written through the etcd API in one partition.
"""


class Comparison:
    """Compares the `nodes` of an empty kvorum cluster with an empty etcd, the `reference`.

    ``outcomes`` counts the requests by type and result, and ``differences`` those tolerated.
    """

    def __init__(self, reference: EtcdStub, nodes: Sequence[EtcdStub]) -> None:
        self.reference = reference
        self.nodes = nodes
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self.differences: Counter[Row] = Counter()
        self.events = self.large_deletes = 0
        self._unordered: set[int] = set()
        self._compacted = 0
        self._streams: dict[int, tuple[WatchStream, WatchStream]] = {}
        """The open watch streams, as a dict from node index to (etcd stream, kvorum stream).

        The two streams of a pair get the same requests, so that their responses can be compared.
        """

    def run(self, seed: int, count: int) -> None:
        """Compare `count` random requests, each on a random node."""
        requests, random, response = Workload(seed).requests(), Random(seed), None
        for number in range(1, count + 1):
            try:
                response = self.send(requests.send(response), random.randrange(len(self.nodes)))
                if number == count:
                    self.compare_watches()
            except Difference as difference:
                difference.add_note(f"at request {number} of seed {seed}")
                raise

    def send(self, request: Any, node: int = 0) -> Any:
        """Compare the results of `request`. Return the response, or None if the request failed."""
        watches = sum(len(stream.records) for stream, _ in self._streams.values())
        # Whether a watch survives a compaction depends on timing.
        if isinstance(request, etcd.CompactionRequest) or watches >= OPEN_WATCHES_MAX:
            self.compare_watches()
        if isinstance(request, etcd.WatchCreateRequest):
            result = self._create_watch(request, node)
        else:
            result = self._compare(request, self.nodes[node])
        is_failed = isinstance(result, Failed)
        self.outcomes[type(request).__name__, result.message if is_failed else "OK"] += 1
        if isinstance(request, etcd.CompactionRequest) and not is_failed:
            self._compacted = request.revision
            # A follower serves watches from its own history, so it must apply the compaction.
            read = etcd.RangeRequest(key=b"a", revision=request.revision - 1, serializable=True)
            for one in self.nodes:
                self._compare(read, one)
        return None if is_failed else result

    def _compare(self, request: Any, node: EtcdStub) -> Any:
        actual = _result(node, request)
        if isinstance(actual, Failed) and self._is_documented(request, actual.message):
            return DOCUMENTED
        expected = self._expected(request, actual)
        if getattr(request, "serializable", False):  # a follower may lag
            deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
            while _lags(expected, actual) and time.monotonic() < deadline:
                actual = _result(node, request)
        if actual != expected:
            self.differences[self._explain(request, expected, actual)] += 1
        return expected

    def _is_documented(self, request: Any, error: str) -> bool:
        row = tolerated.documented_rejection(request, error, self.reference)
        if row is not None:
            self.differences[row] += 1
        return row is not None

    def _expected(self, request: Any, actual: Any) -> Any:
        """Send `request`, or its documented equivalent, to etcd and return the result."""
        if tolerated.deleted_by(actual) > tolerated.PAGE_KEYS:
            self.large_deletes += 1
            if isinstance(actual, etcd.TxnResponse):
                self._unordered.add(actual.header.revision)
                self.differences[Row.EVENT_ORDER] += 1
        if error := tolerated.newer_error(request):
            return error
        equivalent, rows = tolerated.equivalent(request)
        self.differences.update(rows)
        return _result(self.reference, equivalent)

    def _explain(self, request: Any, expected: Any, actual: Any) -> Row:
        """Return the documented difference that explains why etcd's and kvorum's results differ.

        `expected` is etcd's result and `actual` is kvorum's. Raise Difference if none applies.
        """
        if isinstance(actual, Failed):
            if isinstance(expected, Failed):
                if tolerated.is_another_error(request, actual, self.reference):
                    return Row.SEVERAL_ERRORS
            elif isinstance(request, etcd.CompactionRequest) and request.revision == 0:
                return Row.COMPACT_ZERO
        elif not isinstance(expected, Failed):
            expected, actual = (
                type(one).FromString(one.SerializeToString()) for one in (expected, actual)
            )
            tolerated.erase_ties(request, expected)
            tolerated.erase_ties(request, actual)
            if actual == expected:
                return Row.TIES
        raise _difference(request, expected, actual)

    # --- Watches ---

    def _create_watch(self, request: etcd.WatchCreateRequest, node: int) -> Any:
        if node not in self._streams:
            self._streams[node] = (
                WatchStream(self.reference, "etcd"),
                WatchStream(self.nodes[node], "kvorum"),
            )
        actual = self._streams[node][1].create(request)
        if self._is_documented(request, actual.cancel_reason):
            return DOCUMENTED
        expected = self._streams[node][0].create(request)
        tolerated.erase_arbitrary(expected)
        tolerated.erase_arbitrary(actual)
        if actual.canceled:  # a follower rejects a watch without consulting the leader
            actual.header.revision = max(actual.header.revision, expected.header.revision)
        if actual != expected:
            raise _difference(request, expected, actual)
        if 0 < request.start_revision < self._compacted and not actual.canceled:
            self.differences[Row.COMPACTED_WATCH_ID] += 1
            self.compare_watches()  # ends the call, so that no later watch requests this id
        return Failed("canceled", expected.cancel_reason) if expected.canceled else expected

    def compare_watches(self) -> None:
        """End all watches and compare their events.

        etcd 3.4 cannot report that a watch is up to date. So a key of each watch is put and then
        deleted, and the watch is complete when that event arrives.
        """
        pairs, self._streams = list(self._streams.values()), {}
        with contextlib.ExitStack() as stack:
            for stream in itertools.chain(*pairs):
                stack.callback(stream.close)
            keys = sorted({_key_of(one) for stream, _ in pairs for one in stream.records.values()})
            if not keys:
                return
            for kind in (etcd.PutRequest, etcd.DeleteRangeRequest):
                txn = etcd.TxnRequest(success=[operation_of(kind(key=key)) for key in keys])
                deleted_at = self._compare(txn, self.nodes[0]).header.revision
            for streams in pairs:
                for watch_id, record in streams[0].records.items():
                    last = _last_revision(record.request, deleted_at, self._compacted)
                    expected, actual = (
                        self._summary(one.finish(watch_id, last)) for one in streams
                    )
                    if actual != expected:
                        raise _difference(record.request, expected, actual)
                    self.events += len(expected.events)

    def _summary(self, record: Record) -> etcd.WatchResponse:
        events = [one for one in record.events if not tolerated.is_lost(one, self._compacted)]
        events.sort(
            key=lambda one: (
                one.kv.mod_revision,
                one.kv.key if one.kv.mod_revision in self._unordered else b"",
            )
        )
        return etcd.WatchResponse(events=events, compact_revision=record.compact_revision)

    def close(self) -> None:
        """End the open ``Watch`` calls."""
        for stream in itertools.chain(*self._streams.values()):
            stream.close()


def _key_of(record: Record) -> bytes:
    """Return a key that is in the range of a watch."""
    return max(record.request.key, b"\x01")


def _last_revision(request: etcd.WatchCreateRequest, deleted_at: int, compacted: int) -> int:
    """Return the revision of the last event of a watch, or 0 if it may have no events."""
    if 0 < request.start_revision < compacted:
        return deleted_at  # it ends instead
    last = deleted_at - (request.NODELETE in request.filters)
    return 0 if len(request.filters) == 2 or request.start_revision > last else last


def _result(stub: EtcdStub, request: Any) -> Any:
    result = call(stub, request)
    if not isinstance(result, Failed):
        tolerated.erase_arbitrary(result)
    return result


def _lags(expected: Any, actual: Any) -> bool:
    if isinstance(expected, Failed) or isinstance(actual, Failed):
        return bool(actual != expected)
    return bool(actual.header.revision < expected.header.revision)


def _difference(request: Any, expected: Any, actual: Any) -> Difference:
    shown, *results = (
        [line[:120] for line in str(one).splitlines()] for one in (request, expected, actual)
    )
    changes = difflib.unified_diff(*results, "etcd", "kvorum", n=8, lineterm="")
    lines = [*shown[:REPORT_LINES_MAX], *itertools.islice(changes, REPORT_LINES_MAX)]
    return Difference("\n".join([f"the results of this {type(request).__name__} differ:", *lines]))


async def _serves_reads(node: EtcdStub) -> bool:
    return not isinstance(call(node, etcd.RangeRequest(key=b"a")), Failed)


@contextlib.contextmanager
def running_comparison(directory: Path, options: Sequence[str] = ()) -> Iterator[Comparison]:
    """Start etcd and three kvorum nodes, and yield an object that sends requests to both systems.

    `options` are command-line options for the kvorum nodes.
    """
    cluster = Cluster(directory, options=["--history-age-ms", "0", *options])
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end)
        cluster.start()
        addresses = [stack.enter_context(running_etcd(directory / "etcd"))]
        addresses += [node.address for node in cluster.nodes]
        reference, *nodes = (
            EtcdStub(stack.enter_context(grpc.insecure_channel(address, CHANNEL_OPTIONS)))
            for address in addresses
        )
        for node in nodes:
            asyncio.run(eventually(partial(_serves_reads, node), "every node serves reads"))
        yield stack.enter_context(contextlib.closing(Comparison(reference, nodes)))
