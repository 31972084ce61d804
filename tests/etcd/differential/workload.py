"""Generates seeded random requests of etcd's KV, Lease and Watch services."""

import itertools
from collections.abc import Generator
from random import Random
from typing import Any

from kvorum._operations import TO_THE_END, prefix_end
from kvorum_proto import etcd_pb2 as etcd

Requests = Generator[Any, Any]
"""Yields requests. Each ``yield`` returns the response, or None if the request has failed."""

KEYS = (
    *(b"a", b"a\x00", b"a\x00\x00", b"a\x01", b"a/", b"a/1", b"a/2", b"a/3", b"a\xff", b"ab"),
    *(b"b", b"b/1", b"b/1/x", b"b/2", b"c", b"{tag}c", b"}", b"\x01", b"\xff", b"\xff\xff"),
)
"""The keys that random requests use.

Some are adjacent in sort order. Some contain bytes that kvorum treats specially, such as braces.
"""
MANY_KEYS = tuple(b"m/%04d" % number for number in range(2300))
"""More keys than two pages hold."""
LARGE_KEYS = tuple(b"l/%d" % number for number in range(6))
LARGE_SIZES = (100_000, 400_000, 600_000, 1_100_000, 1_570_000)

LEASES = (1, 2, 3, 4, (1 << 63) - 1)
TTL_MAX = 9_000_000_000
SHORT_LEASES = range(1000, 1 << 32)
"""The ids of leases that expire during a run.

No keys are attached to them, because etcd and kvorum would delete the keys at different times.
"""

FILTERS = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
COMPARE_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")
"""The operand of each ``Compare.CompareTarget``."""


class Workload:
    """An endless sequence of requests that depends only on `seed` and on the responses."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._serials = itertools.count(SHORT_LEASES.start)
        self._keys: tuple[bytes, ...] = KEYS
        self._revision = 1
        self._compacted = 0
        self._seen: dict[bytes, etcd.KeyValue] = {}
        """The last version of each key that was read, so that some compares hold."""

    def requests(self) -> Requests:
        """Alternate between phases with few keys, with many keys and with large values."""
        while True:
            yield from self._phase(KEYS, 800)
            for first in range(0, self._random.choice((1100, 2200)), 128):
                puts = [self._plain_put(key) for key in MANY_KEYS[first : first + 128]]
                yield from self._send(etcd.TxnRequest(success=map(operation_of, puts)))
            yield from self._phase(MANY_KEYS, 80)
            yield from self._send(self._delete_prefix(b"m/"))
            for key in LARGE_KEYS:
                yield from self._send(self._plain_put(key))
            yield from self._phase(LARGE_KEYS, 40)
            yield from self._send(self._delete_prefix(b"l/"))
            yield from self._phase(KEYS, 20)
            yield from self._send(etcd.CompactionRequest(revision=self._revision - 1))

    def _phase(self, keys: tuple[bytes, ...], steps: int) -> Requests:
        self._keys = keys
        weights = {
            self._range: 28,
            self._put: 22,
            self._txn: 28,
            self._delete: 4,
            self._lease: 10,
            self._watch: 4,
            self._unusual: 3,
            self._compact: 0.5,
        }
        for _ in range(steps):
            if self._chance(0.05 if keys is MANY_KEYS else 0.01):
                yield from self._pages()
            (create,) = self._random.choices(list(weights), list(weights.values()))
            yield from self._send(create())

    def _send(self, request: Any) -> Generator[Any, Any, Any]:
        response = yield request
        if response is not None:
            self._revision = max(self._revision, response.header.revision)
            if isinstance(request, etcd.CompactionRequest):
                self._compacted = request.revision
            if isinstance(request, etcd.RangeRequest) and request.revision <= 0:
                self._seen.update((kv.key, kv) for kv in response.kvs[:20])
        return response

    def _pages(self) -> Requests:
        """Read all keys in pages at one revision, with writes between the pages."""
        is_reverse, revision = self._chance(0.3), self._revision
        key, end = b"\x00", TO_THE_END
        while True:
            request = etcd.RangeRequest(key=key, range_end=end, revision=revision)
            request.limit = self._pick(150, 500, 1000, 1001) if self._keys is MANY_KEYS else 3
            request.sort_order = request.DESCEND if is_reverse else request.NONE
            request.keys_only = self._chance(0.2)
            page = yield from self._send(request)
            if page is None or not page.more:
                return
            last = page.kvs[-1].key
            key, end = (key, last) if is_reverse else (last + b"\x00", end)
            if self._chance(0.5):
                yield from self._send(self._pick(self._put, self._delete)())

    # --- Fields ---

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _pick[T](self, *choices: T) -> T:
        return self._random.choice(choices)

    def _key(self) -> bytes:
        return self._random.choice(KEYS if self._chance(0.15) else self._keys)

    def _span(self, single: float) -> dict[str, bytes]:
        """Return ``key`` and ``range_end``, which select one key with probability `single`."""
        key, other = self._key(), self._key()
        if self._chance(single):
            return {"key": key}
        key, end = self._pick(
            (key[:1], prefix_end(key[:1])),
            (key, prefix_end(key)),
            (min(key, other), max(key, other)),
            (key, other),
            (key, TO_THE_END),
            (b"\x00", self._pick(key, TO_THE_END)),
        )
        return {"key": key, "range_end": end}

    def _value(self, key: bytes) -> bytes:
        """Return a value that no other key has, so that the order by value has no ties."""
        if key == KEYS[0] and self._chance(0.3):
            return b""
        value = self._random.randbytes(2) + b"%d" % next(self._serials)
        return value.ljust(self._pick(*LARGE_SIZES), b".") if key in LARGE_KEYS else value

    def _some_revision(self) -> int:
        """Return a revision, often one at the edge of the available history."""
        now, oldest = self._revision, self._compacted
        recent = self._random.randint(max(oldest, now - 30), now)
        return self._pick(
            *(recent, recent, recent, self._random.randint(oldest, now)),
            self._pick(now, now + 1, oldest - 1, oldest, oldest + 1, 1, -1),
        )

    # --- Requests ---

    def _range(self) -> etcd.RangeRequest:
        request = etcd.RangeRequest(**self._span(single=0.3))
        request.keys_only, request.count_only = self._chance(0.2), self._chance(0.1)
        request.serializable = self._chance(0.1)
        if self._chance(0.4):
            many = (999, 1000, 1001, 1500) if self._keys is MANY_KEYS else ()
            request.limit = self._pick(-1, 1, 1, 2, 3, 5, (1 << 63) - 2, *many)
        if self._chance(0.25):
            request.revision = self._some_revision()
        if self._chance(0.4):
            request.sort_order = self._random.randrange(3)
            request.sort_target = self._pick(0, 0, 1, 2, 3, 4)
        while self._chance(0.2):
            setattr(request, self._pick(*FILTERS), self._some_revision())
        return request

    def _plain_put(self, key: bytes) -> etcd.PutRequest:
        return etcd.PutRequest(key=key, value=self._value(key))

    def _put(self) -> etcd.PutRequest:
        request = self._plain_put(self._key())
        request.prev_kv = self._chance(0.3)
        if self._chance(0.15):
            request.lease = self._pick(*LEASES)
        elif self._chance(0.08):
            request.ignore_lease = True
        if self._chance(0.06):
            request.ignore_value, request.value = True, b""
        return request

    def _delete(self) -> etcd.DeleteRangeRequest:
        single = 0.7 if self._keys is KEYS else 0.85
        return etcd.DeleteRangeRequest(**self._span(single), prev_kv=self._chance(0.5))

    def _delete_prefix(self, prefix: bytes) -> etcd.DeleteRangeRequest:
        return etcd.DeleteRangeRequest(
            key=prefix, range_end=prefix_end(prefix), prev_kv=self._chance(0.5)
        )

    def _compare(self) -> etcd.Compare:
        compare = etcd.Compare(**self._span(single=0.75))
        compare.result, compare.target = self._random.randrange(4), self._random.randrange(5)
        # The operand may be absent, or belong to another target.
        field = COMPARE_FIELDS[compare.target] if self._chance(0.9) else self._pick(*COMPARE_FIELDS)
        if self._chance(0.9):
            operand = getattr(self._seen.get(compare.key, etcd.KeyValue()), field)
            if field == "value":
                setattr(compare, field, operand[:100])
            else:
                setattr(compare, field, self._pick(operand, operand, operand - 1, 0, 1))
        return compare

    def _txn(self, depth: int = 1) -> etcd.TxnRequest:
        txn = etcd.TxnRequest(compare=[self._compare() for _ in range(self._pick(0, 1, 1, 1, 2))])
        for branch in (txn.success, txn.failure):
            for _ in range(self._pick(0, 1, 1, 2, 3, 5) if depth == 1 else self._pick(0, 1, 2)):
                if self._chance(0.15) and depth < 6:
                    branch.append(operation_of(self._txn(depth + 1)))
                else:
                    create = self._pick(*[self._range] * 4, *[self._put] * 3, self._delete)
                    branch.append(operation_of(create()))
        return txn

    def _lease(self) -> Any:
        lease = self._pick(*LEASES)
        grant = etcd.LeaseGrantRequest(ID=lease, TTL=self._pick(86_400, 10**8, TTL_MAX))
        return self._pick(
            *[grant] * 3,
            etcd.LeaseRevokeRequest(ID=lease),
            etcd.LeaseKeepAliveRequest(ID=lease),
            etcd.LeaseTimeToLiveRequest(ID=lease),
            etcd.LeaseTimeToLiveRequest(ID=lease, keys=True),
            etcd.LeaseLeasesRequest(),
        )

    def _compact(self) -> etcd.CompactionRequest:
        return etcd.CompactionRequest(revision=self._some_revision(), physical=self._chance(0.5))

    def _watch(self) -> etcd.WatchCreateRequest:
        request = etcd.WatchCreateRequest(**self._span(single=0.3))
        request.prev_kv, request.fragment = self._chance(0.5), self._chance(0.3)
        request.filters.extend(self._pick((), (), (), (), (0,), (1,), (0, 1)))
        if self._chance(0.7):
            request.start_revision = max(self._some_revision(), 0) + self._pick(0, 0, 0, 0, 5)
        if self._chance(0.3):
            request.watch_id = self._pick(1, 2, 1 << 40)
        return request

    def _unusual(self) -> Any:
        """Return a request that is invalid, or at a limit."""
        key, lease = self._pick(*KEYS), self._pick(0, -1, 77)
        operation = self._pick(
            etcd.PutRequest(value=b"v"),
            etcd.RangeRequest(range_end=self._pick(b"", key)),
            etcd.DeleteRangeRequest(range_end=self._pick(b"", key)),
            etcd.PutRequest(key=key, value=b"v", ignore_value=True),
            etcd.PutRequest(key=key, lease=1, ignore_lease=True),
            etcd.PutRequest(key=key, value=self._value(key), lease=lease),
            etcd.PutRequest(key=b"\x00" + key),
            etcd.PutRequest(key=b"k" * self._pick(8000, 9000), value=self._value(b"k")),
            etcd.PutRequest(key=key, value=bytes(self._pick(1_573_000, 2_200_000))),
            etcd.RangeRequest(key=key, **{self._pick("sort_order", "sort_target"): 7}),
        )
        return self._pick(
            *[operation] * 3,
            *[etcd.TxnRequest(**{self._pick("success", "failure"): [operation_of(operation)]})] * 2,
            etcd.TxnRequest(compare=[etcd.Compare()]),
            etcd.TxnRequest(failure=[etcd.RequestOp()]),
            self._wide_txn(),
            self._deep_txn(),
            etcd.LeaseGrantRequest(
                ID=next(self._serials), TTL=self._pick(-5, 0, 1, 3, TTL_MAX + 1)
            ),
            etcd.LeaseGrantRequest(ID=-5, TTL=86_400),
            self._pick(
                etcd.LeaseRevokeRequest, etcd.LeaseKeepAliveRequest, etcd.LeaseTimeToLiveRequest
            )(ID=lease),
        )

    def _wide_txn(self) -> etcd.TxnRequest:
        """Return a txn whose number of compares and operations is at or just above etcd's limit."""
        read = operation_of(etcd.RangeRequest(key=self._pick(*KEYS)))
        outer = self._pick(1, 20, 127)
        reads = [read] * (128 - outer + self._pick(0, 0, 1))
        compares = [etcd.Compare(key=self._pick(*KEYS))] * len(reads)
        inner = etcd.TxnRequest(compare=compares, success=reads, failure=reads)
        return self._pick(inner, etcd.TxnRequest(success=[operation_of(inner)] * outer))

    def _deep_txn(self) -> etcd.TxnRequest:
        request: Any = self._plain_put(self._pick(*KEYS))
        for _ in range(self._pick(10, 32, 33, 49)):
            request = etcd.TxnRequest(success=[operation_of(request)])
        return request


OPERATION_FIELDS = {
    etcd.RangeRequest: "request_range",
    etcd.PutRequest: "request_put",
    etcd.DeleteRangeRequest: "request_delete_range",
    etcd.TxnRequest: "request_txn",
}


def operation_of(request: Any) -> etcd.RequestOp:
    """Return `request` as an operation of a txn."""
    return etcd.RequestOp(**{OPERATION_FIELDS[type(request)]: request})
