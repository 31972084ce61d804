"""Lease queries of a partition; golden scripts cover keys and ranges."""

import pytest

from kvorum_proto.command_pb2 import (
    ErrorCode,
    Get,
    LeaseGrant,
    LeaseQuery,
    LeasesQuery,
    Put,
    Query,
    Range,
    Result,
    Submission,
)
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.config.options import Config
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.queries import Queries
from kvorum_server.kv.rejection import Rejection
from kvorum_server.storage.overlay import Overlay
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.kv_harness import Harness


def with_leases(count: int, config: Config) -> Harness:
    """Grant `count` two-second leases and attach `count` keys to the first."""
    harness = Harness(config)
    for lease in range(1, count + 1):
        harness.do(Submission(lease_grant=LeaseGrant(lease=lease, ttl_ms=2000)), stamp=1000)
        harness.do(Submission(put=Put(key=b"%d" % lease, lease=1)), stamp=1000)
    return harness


def run_query(harness: Harness, query: Query, log_time: int) -> Result:
    answer = harness.machine.read(query, log_time)
    assert isinstance(answer, Result)
    return answer


@pytest.mark.parametrize(("log_time", "remaining_ms"), [(0, 2000), (1700, 1300), (9999, 0)])
def test_remaining_time_uses_log_time_of_serving_replica(log_time: int, remaining_ms: int) -> None:
    harness = with_leases(1, Config())
    one = run_query(harness, Query(lease=LeaseQuery(lease=1)), log_time).lease
    assert one.lease.remaining_ms == remaining_ms
    assert list(run_query(harness, Query(leases=LeasesQuery()), log_time).leases.leases) == [
        one.lease
    ]


def test_no_page_is_longer_than_the_limit_of_the_node() -> None:
    harness = with_leases(4, Config(scan_page_keys_max=3))
    page = run_query(harness, Query(leases=LeasesQuery(limit=100)), 0).leases
    assert ([lease.lease for lease in page.leases], page.more) == ([1, 2, 3], True)
    keys = run_query(harness, Query(lease=LeaseQuery(lease=1, limit=100)), 0).lease
    assert (list(keys.keys), keys.next_key) == ([b"1", b"2", b"3"], b"4")


def test_unsupported_query_is_rejected() -> None:
    harness = Harness()
    queries: Queries = harness.machine._queries
    with pytest.raises(Rejection) as rejection:
        queries.answer(Query(), 0)
    assert rejection.value.error.code == ErrorCode.MALFORMED


@pytest.mark.parametrize("query", [Query(get=Get(key=b"plain")), Query(range=Range(key=b"plain"))])
def test_key_of_other_partition_returns_wrong_group(query: Query) -> None:
    upper_half = TokenRange.of_partition(1, 2)
    overlay = Overlay(MemoryEngine())
    machine = KvMachine(space=1, overlay=overlay, config=Config(), group=2, tokens=upper_half)
    answer = machine.read(query, 0)
    assert isinstance(answer, Result)
    assert answer.error.code == ErrorCode.WRONG_GROUP
