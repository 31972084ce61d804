"""A history of calls of etcd's API, and its validation against a replay of the watch events.

The events of all watches together define the state at each revision. Each event must come from a
request, and each response must match the state at its revision. Times are ticks of a counter that
all clients share, so the checks need no clock.
"""

import itertools
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.text_format import MessageToString

from kvorum_proto import etcd_pb2 as etcd
from tests.simulator.checks.checkers import Violation, require

UNKNOWN = "unknown outcome"
"""The error of a call that may have been applied. Any other error means that it was not."""
REJECTED = "rejected"
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
FUTURE_REVISION = "etcdserver: mvcc: required revision is a future revision"
LEASE_NOT_FOUND = "etcdserver: requested lease not found"

LONG_TTL_SECONDS = 86_400
"""A lease with this TTL does not expire during a run."""
ALL_WATCHES = -1


@dataclass(slots=True, kw_only=True)
class Call:
    """One request. `process` identifies the node's process, or is empty if that is uncertain."""

    request: Any
    process: str
    begin: int
    end: int = 0
    response: Any = None
    error: str = UNKNOWN

    @property
    def revision(self) -> int:
        """The revision in the response's header."""
        return self.response.header.revision

    def __str__(self) -> str:
        result = self.error if self.response is None else _text(self.response)
        return f"{_text(self.request)} at {self.process or 'a node'} returned {result}"


@dataclass(slots=True)
class History:
    """The calls of all clients, and the responses of each watch stream.

    A watch response is stored as a call whose request is the list of the stream's watches.
    """

    calls: list[Call] = field(default_factory=list)
    streams: list[list[Call]] = field(default_factory=list)
    complete_revision: int = 0
    """Every event up to this revision is in some stream."""
    time: int = 0

    def tick(self) -> int:
        """Advance the time and return it."""
        self.time += 1
        return self.time


def check_history(history: History) -> None:
    """Raise Violation if a response or an event is wrong."""
    checker = _Checker(history)
    for stream in history.streams:
        checker.check_stream(stream)
    for call in history.calls:
        try:
            checker.check_call(call)
        except Violation as violation:
            raise Violation(f"{violation}: {call}") from None
    checker.check_events()


def _text(message: Any) -> str:
    return f"{type(message).__name__}({MessageToString(message, as_one_line=True)})"


def _contains(request: Any, key: bytes) -> bool:
    return request.key <= key < (request.range_end or request.key + b"\0")


def _is_read(request: Any) -> bool:
    return isinstance(request, etcd.RangeRequest)


def _is_linearizable(request: Any) -> bool:
    if _is_read(request):
        return not request.serializable
    return isinstance(request, etcd.TxnRequest)


class _Maximum:
    """The highest of some values that were observed before a given time."""

    def __init__(self, observations: Iterable[tuple[int, int]]) -> None:
        ordered = sorted(observations)
        self._times = [time for time, _ in ordered]
        self._values = [0, *itertools.accumulate((value for _, value in ordered), max)]

    def before(self, time: int) -> int:
        return self._values[bisect_left(self._times, time)]


class _Replay:
    """The state at each revision, according to the events."""

    def __init__(self, streams: list[list[Call]]) -> None:
        found: dict[tuple[int, bytes], etcd.Event] = {}
        for call in itertools.chain.from_iterable(streams):
            for event in call.response.events:
                found.setdefault((event.kv.mod_revision, event.kv.key), event)
        self.events = [found[position] for position in sorted(found)]
        self._by_key: dict[bytes, list[etcd.Event]] = defaultdict(list)
        for event in self.events:
            self._by_key[event.kv.key].append(event)

    def between(self, after: int, until: int) -> list[etcd.Event]:
        first, last = (bisect_right(self.events, one, key=_revision_of) for one in (after, until))
        return self.events[first:last]

    def item(self, key: bytes, revision: int) -> etcd.KeyValue:
        """Return the item of `key`, or an empty message if the key is absent."""
        events = self._by_key.get(key, [])
        count = bisect_right(events, revision, key=_revision_of)
        exists = count and events[count - 1].type == etcd.Event.PUT
        return events[count - 1].kv if exists else etcd.KeyValue()

    def items(self, revision: int) -> list[etcd.KeyValue]:
        return [item for key in sorted(self._by_key) if (item := self.item(key, revision)).key]

    def succeeds(self, txn: etcd.TxnRequest, revision: int) -> bool:
        return all(
            self.item(one.key, revision).mod_revision == one.mod_revision for one in txn.compare
        )


def _revision_of(event: etcd.Event) -> int:
    return event.kv.mod_revision


class _Checker:
    def __init__(self, history: History) -> None:
        self._complete_revision = history.complete_revision
        self._replay = _Replay(history.streams)
        responded = [call for call in history.calls if call.response is not None]
        reports = [*responded, *itertools.chain.from_iterable(history.streams)]
        self._reported = _Maximum((call.end, call.revision) for call in reports)
        by_process = defaultdict(list)
        for call in reports:
            by_process[call.process].append((call.end, call.revision))
        by_process[""] = []
        self._reported_by = defaultdict(
            lambda: _Maximum([]), {name: _Maximum(seen) for name, seen in by_process.items()}
        )
        compactions: list[Call] = []
        self._grants: dict[int, Call] = {}
        self._revokes: dict[int, list[Call]] = defaultdict(list)
        self._writes: dict[tuple[bytes, bytes], list[Call]] = defaultdict(list)
        """The txns that may have written a key and value. A delete has an empty value."""
        for call in history.calls:
            request = call.request
            if call.response is None and call.error != UNKNOWN:
                continue
            if isinstance(request, etcd.CompactionRequest):
                compactions.append(call)
            elif isinstance(request, etcd.LeaseGrantRequest) and call.response is not None:
                self._grants[call.response.ID] = call
            elif isinstance(request, etcd.LeaseRevokeRequest):
                self._revokes[request.ID].append(call)
            elif isinstance(request, etcd.TxnRequest):
                put, delete = (
                    request.success[0].request_put,
                    request.success[0].request_delete_range,
                )
                self._writes[put.key or delete.key, put.value].append(call)
        self._maybe_compacted = _Maximum((one.begin, one.request.revision) for one in compactions)
        self._compacted = _Maximum(
            (one.end, one.request.revision) for one in compactions if one.response is not None
        )

    # --- Calls ---

    def check_call(self, call: Call) -> None:
        if call.response is None:
            self._check_error(call)
            return
        self._check_header(call, _is_linearizable(call.request))
        require(call.revision <= self._complete_revision, "the revision was never committed")
        match call.request:
            case etcd.RangeRequest(revision=revision):
                self._check_range(call.request, call.response, revision or call.revision)
                require(revision <= call.revision, "a future revision was read")
                if revision and not call.request.serializable:
                    compacted = self._compacted.before(call.begin)
                    require(revision >= compacted, f"the history before {compacted} was compacted")
            case etcd.TxnRequest():
                self._check_txn(call)
            case etcd.LeaseRevokeRequest(ID=lease):
                leases = [item.lease for item in self._replay.items(call.revision)]
                require(lease not in leases, "a key outlived its lease")
            case etcd.LeaseKeepAliveRequest(ID=lease) if call.response.TTL > 0:
                require(not self._was_revoked(lease, call.begin), "a revoked lease was renewed")
            case etcd.LeaseKeepAliveRequest(ID=lease):
                require(self._may_have_ended(lease, call.end), "a live lease was not found")

    def _check_header(self, call: Call, is_linearizable: bool) -> None:
        own = self._reported_by[call.process].before(call.begin)
        require(call.revision >= own, f"the node had already reported revision {own}")
        if is_linearizable:
            known = self._reported.before(call.begin)
            require(call.revision >= known, f"stale response after revision {known} was reported")

    def _check_error(self, call: Call) -> None:
        request = call.request
        if call.error == COMPACTED:
            compacted = self._maybe_compacted.before(call.end)
            is_plausible = 0 < request.revision <= compacted - _is_read(request)
            require(is_plausible, f"the newest compaction is at {compacted}")
        elif call.error == FUTURE_REVISION:
            is_local = _is_read(request) and request.serializable
            reported = self._reported_by[call.process] if is_local else self._reported
            known = reported.before(call.begin)
            require(request.revision > known, f"revision {known} had already been reported")
        elif call.error == LEASE_NOT_FOUND:
            is_txn = isinstance(request, etcd.TxnRequest)
            lease = request.success[0].request_put.lease if is_txn else request.ID
            require(self._may_have_ended(lease, call.end), "a live lease was not found")
        else:
            require(call.error in (UNKNOWN, REJECTED), "unexpected error")

    def _check_range(self, request: etcd.RangeRequest, response: Any, revision: int) -> None:
        items = [item for item in self._replay.items(revision) if _contains(request, item.key)]
        page = [] if request.count_only else items[: request.limit or None]
        expected = etcd.RangeResponse(
            header=response.header,
            kvs=page,
            count=len(items),
            more=not request.count_only and len(page) < len(items),
        )
        for item in expected.kvs if request.keys_only else ():
            item.ClearField("value")
        if response != expected:
            raise Violation(f"the replay of revision {revision} gives {_text(expected)}")

    def _check_txn(self, call: Call) -> None:
        request, response, replay = call.request, call.response, self._replay
        operations = request.success if response.succeeded else request.failure
        writes = not operations[0].HasField("request_range")
        before = call.revision - writes
        require(response.succeeded == replay.succeeds(request, before), "the wrong branch ran")
        require(len(response.responses) == len(operations), "wrong number of results")
        for operation, result in zip(operations, response.responses, strict=True):
            if operation.HasField("request_range"):
                self._check_range(operation.request_range, result.response_range, call.revision)
            elif operation.HasField("request_delete_range"):
                deleted = result.response_delete_range
                previous = [replay.item(operation.request_delete_range.key, before)]
                require((deleted.deleted, list(deleted.prev_kvs)) == (1, previous), "wrong delete")
        if writes:
            put, delete = operations[0].request_put, operations[0].request_delete_range
            events = [(one.kv.key, one.kv.value) for one in replay.between(before, call.revision)]
            require(events == [(put.key or delete.key, put.value)], f"the events are {events}")

    def _was_revoked(self, lease: int, time: int) -> bool:
        return any(one.response is not None and one.end < time for one in self._revokes[lease])

    def _may_have_ended(self, lease: int, time: float) -> bool:
        if lease not in self._grants:
            return False
        is_short = self._grants[lease].request.TTL < LONG_TTL_SECONDS
        return is_short or any(one.begin < time for one in self._revokes[lease])

    # --- Events ---

    def check_events(self) -> None:
        """Check that each event continues its key's history, and that a request caused it."""
        for event in self._replay.between(0, self._complete_revision):
            kv, revision = event.kv, event.kv.mod_revision
            previous = self._replay.item(kv.key, revision - 1)
            causes = [
                call.request.success[0].request_put.lease
                for call in self._writes[kv.key, kv.value]
                if (
                    call.response is None or (call.response.succeeded and call.revision == revision)
                )
                and self._replay.succeeds(call.request, revision - 1)
            ]
            if event.type == etcd.Event.PUT:
                numbers = (previous.version + 1, previous.create_revision or revision)
                is_valid = kv.lease in causes and (kv.version, kv.create_revision) == numbers
            else:
                has_ended = self._may_have_ended(previous.lease, float("inf"))
                is_valid = bool(previous.key) and (bool(causes) or has_ended)
            require(is_valid, f"no request explains {_text(event)} after {_text(previous)}")

    def check_stream(self, stream: list[Call]) -> None:
        """Check that each watch of a stream received all its events, once and in order."""
        positions: dict[int, int] = {}
        """The revision up to which each active watch has received its events."""
        for call in stream:
            try:
                self._check_watch_response(call, positions)
            except Violation as violation:
                watches, response = ", ".join(map(_text, call.request)), _text(call.response)
                raise Violation(
                    f"{violation}: {watches} at {call.process or 'a node'} received {response}"
                ) from None

    def _check_watch_response(self, call: Call, positions: dict[int, int]) -> None:
        watches, response = {one.watch_id: one for one in call.request}, call.response
        number = response.watch_id
        if response.created:
            require(not response.canceled, "the watch was rejected")
            self._check_header(call, is_linearizable=not watches[number].start_revision)
            positions[number] = (watches[number].start_revision or call.revision + 1) - 1
            return
        require(number in (*positions, ALL_WATCHES), "the watch is not active")
        if response.canceled:
            position, compacted = positions.pop(number), self._maybe_compacted.before(call.end)
            require(position < response.compact_revision <= compacted, "wrong cancellation")
            return
        until = _revision_of(response.events[-1]) if response.events else call.revision
        require(until <= call.revision, "an event is newer than the header")
        for watch in map(watches.get, list(positions) if number == ALL_WATCHES else [number]):
            position = positions[watch.watch_id]
            require(until >= position, f"watch {watch.watch_id} was already at {position}")
            self._check_delivery(watch, call, self._replay.between(position, until))
            positions[watch.watch_id] = until

    def _check_delivery(
        self, watch: etcd.WatchCreateRequest, call: Call, events: list[etcd.Event]
    ) -> None:
        expected = [event for event in events if _contains(watch, event.kv.key)]
        revisions = list(map(_revision_of, call.response.events))
        require(revisions == sorted(revisions), "the events are out of order")
        # The keys of an ended lease share a revision, and have no defined order.
        received = sorted(call.response.events, key=lambda one: (_revision_of(one), one.kv.key))
        if [(one.type, one.kv) for one in received] != [(one.type, one.kv) for one in expected]:
            raise Violation(f"watch {watch.watch_id} should receive {list(map(_text, expected))}")
        for event in received:
            revision = _revision_of(event)
            previous = self._replay.item(event.kv.key, revision - 1)
            # As in etcd, an event at the compacted revision may have lost its previous item.
            may_be_empty = not watch.prev_kv or revision <= self._maybe_compacted.before(call.end)
            if revision <= self._complete_revision and (event.prev_kv.key or not may_be_empty):
                require(watch.prev_kv and event.prev_kv == previous, "wrong prev_kv")
