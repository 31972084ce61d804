"""Transactions across two state machines; the test acts as client and network."""

from collections.abc import Callable

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import (
    ABORTED,
    COMMITTED,
    CONFLICT,
    FORGOTTEN,
    LIMIT_EXCEEDED,
    LOCKED,
    PENDING,
    RANGE_TOO_LARGE,
    STALE_SEQUENCE,
    TRANSACTION_ABORTED,
    WRONG_GROUP,
    KeyRead,
    Operation,
    Put,
    Query,
    Range,
    RangeRead,
    Submission,
    TransactionId,
    TransactionPart,
)
from kvorum_server.config.options import Config
from kvorum_server.kv.transactions.decisions import FORGET_STEP_MS
from kvorum_server.kv.transactions.queue_entries import WAIT_MS_MIN
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.kv.transaction_setup import (
    CONFIG,
    DEADLINE,
    OTHER,
    PRIMARY,
    decide,
    finish,
    identity,
    prepare,
    puts,
    run_group_requests,
)


def recover(name: str = "t") -> Submission:
    return Submission(recover=wire.Recover(transaction=identity(name)))


@pytest.fixture
def primary() -> Harness:
    return Harness(CONFIG)


@pytest.fixture
def other() -> Harness:
    return Harness(CONFIG, group=OTHER)


def test_committed_writes_are_visible_in_every_group(primary: Harness, other: Harness) -> None:
    assert other.do(prepare(puts(b="2", c="3"))).HasField("done")
    assert primary.do(decide(puts(a="1"))).decide.outcome == COMMITTED
    assert primary.get(b"a") == b"1"
    assert other.read(wire.Query(get=wire.Get(key=b"b"))).error.code == LOCKED
    assert run_group_requests(primary, other, 0) == 1
    revision = other.machine.status().revision
    assert (other.get(b"b"), other.get(b"c")) == (b"2", b"3")
    items = other.read(wire.Query(range=wire.Range(key=b"b", range_end=b"d"))).range.items
    assert {item.mod_revision for item in items} == {revision}
    assert list(primary.machine.deferred_requests(99_999, ())) == []


def test_status_has_the_time_of_the_oldest_unfinished_transaction(other: Harness) -> None:
    assert other.machine.status().oldest_transaction_since is None
    for stamp, name in ((100, "z"), (200, "a"), (300, "m")):
        other.do(prepare(puts(**{name: "1"}), name), stamp=stamp)
    other.restart()
    for stamp, name in ((100, "z"), (200, "a"), (300, "m")):
        assert other.machine.status().oldest_transaction_since == stamp
        other.do(finish(name))
    assert other.machine.status().oldest_transaction_since is None


def test_aborted_writes_are_not_visible(primary: Harness, other: Harness) -> None:
    other.put(b"b", b"old")
    other.do(prepare(puts(b="new")))
    assert primary.do(decide(commit=False)).decide.outcome == ABORTED
    assert run_group_requests(primary, other, 0) == 1
    assert other.get(b"b") == b"old"
    assert other.put(b"b", b"free")


def test_locks_of_dead_client_are_held_until_deadline(primary: Harness, other: Harness) -> None:
    other.do(prepare(puts(b="2")))
    wait_timeout = CONFIG.transaction_patience_ms
    assert run_group_requests(other, primary, other.stamp) == 0
    assert run_group_requests(other, primary, other.stamp + wait_timeout) == 1
    assert other.do(Submission(put=Put(key=b"b"))).error.code == LOCKED
    primary.do(recover(), stamp=DEADLINE)
    assert primary.do(recover()).recover.outcome == ABORTED
    assert run_group_requests(other, primary, other.stamp + wait_timeout) == 1
    assert other.get(b"b") is None
    assert other.put(b"b", b"free")
    late = primary.do(decide(puts(a="1")))
    assert late.error.code == TRANSACTION_ABORTED
    assert primary.get(b"a") is None


def test_transaction_with_excessive_deadline_is_aborted(primary: Harness, other: Harness) -> None:
    """A participant holds locks for a transaction whose deadline is too far away. Its first query
    for the outcome aborts the transaction and releases the locks. A later commit must fail.
    """
    far = identity("far", not_after=DEADLINE + 10 * CONFIG.transaction_ms_max)
    other.do(Submission(prepare=wire.Prepare(transaction=far, part=puts(b="2"))))
    assert run_group_requests(other, primary, other.stamp + CONFIG.transaction_patience_ms) == 1
    assert other.put(b"b", b"free")
    decision = Submission(decide=wire.Decide(transaction=far, commit=True, part=puts(a="1")))
    late = primary.do(decision, stamp=far.not_after - 1)
    assert late.error.code == TRANSACTION_ABORTED
    assert primary.get(b"a") is None


def test_decision_rejected_for_its_deadline_stays_rejected(primary: Harness) -> None:
    far = identity("far", not_after=DEADLINE + CONFIG.transaction_ms_max)
    decision = Submission(decide=wire.Decide(transaction=far, commit=True, part=puts(a="1")))
    assert primary.do(decision).error.code == LIMIT_EXCEEDED
    assert primary.do(decision, stamp=DEADLINE).error.code == TRANSACTION_ABORTED
    assert primary.get(b"a") is None


@pytest.mark.parametrize("stamp", [DEADLINE, DEADLINE + 1])
def test_deadline_is_checked_against_timestamp_of_decision_entry(
    primary: Harness, stamp: int
) -> None:
    result = primary.do(decide(puts(a="1")), stamp=stamp)
    expected = COMMITTED if stamp <= DEADLINE else ABORTED
    assert result.HasField("decide") == (expected == COMMITTED)
    assert primary.do(recover(), stamp=DEADLINE + 2).recover.outcome == expected


def test_a_decision_is_made_once(primary: Harness) -> None:
    primary.do(decide(commit=False))
    assert primary.do(decide(puts(a="1"))).error.code == TRANSACTION_ABORTED
    assert primary.get(b"a") is None
    primary.do(decide(puts(b="1"), "u"))
    assert primary.do(decide(name="u", commit=False)).decide.outcome == COMMITTED
    revision = primary.machine.status().revision
    assert primary.do(decide(puts(b="1"), "u")).decide.outcome == COMMITTED
    assert primary.machine.status().revision == revision, "applied once"


def test_rejection_by_primary_aborts_transaction(primary: Harness, other: Harness) -> None:
    other.do(prepare(puts(b="2")))
    part = puts(a="1")
    part.reads.append(KeyRead(key=b"a", mod_revision=7))
    assert primary.do(decide(part)).error.code == CONFLICT
    assert primary.do(recover()).recover.outcome == ABORTED
    assert run_group_requests(primary, other, 0) == 1
    assert other.put(b"b", b"free")


def test_finish_is_idempotent(other: Harness) -> None:
    increment = Operation(increment=wire.Increment(key=b"n", by=1))
    other.do(prepare(TransactionPart(writes=[increment])))
    other.do(finish())
    other.put(b"n", b"10")
    assert other.do(finish()).HasField("done")
    assert other.get(b"n") == b"10"


CONFLICTING_REQUESTS = {
    "get": wire.Query(get=wire.Get(key=b"b")),
    "scan": wire.Query(range=wire.Range(key=b"a", range_end=b"c")),
    "put": Submission(put=Put(key=b"b")),
    "put with options": Submission(put=Put(key=b"b", previous=True)),
    "delete": Submission(delete=wire.Delete(key=b"b")),
    "delete range": Submission(delete_range=wire.DeleteRange(key=b"a", range_end=b"c")),
    "increment": Submission(increment=wire.Increment(key=b"b", by=1)),
    "compare": Submission(txn=wire.Txn(compares=[wire.Compare(key=b"b", version=0)])),
    "range in a txn": Submission(
        txn=wire.Txn(success=[Operation(range=wire.Range(key=b"a", range_end=b"\x00"))])
    ),
    "put in a txn": Submission(txn=wire.Txn(success=[Operation(put=Put(key=b"b"))])),
    "another transaction": prepare(puts(b="3"), "u"),
    "a reading transaction": prepare(TransactionPart(reads=[KeyRead(key=b"b")]), "u"),
    "a scanning transaction": prepare(
        TransactionPart(scans=[RangeRead(key=b"a", range_end=b"c")]), "u"
    ),
    "a transaction that reads only": wire.Query(
        validate=wire.Validate(part=TransactionPart(reads=[KeyRead(key=b"b")]))
    ),
}


@pytest.mark.parametrize("request_name", CONFLICTING_REQUESTS)
def test_exclusive_lock_blocks_all_access(other: Harness, request_name: str) -> None:
    request = CONFLICTING_REQUESTS[request_name]
    other.do(prepare(puts(b="2")))
    other.restart()
    rows = other.rows()
    if isinstance(request, Submission):
        result = other.do(request)
    else:
        assert isinstance(request, wire.Query)
        result = other.read(request)
    assert result.error.code == LOCKED
    assert [row for row in other.rows() if row not in rows][1:] == [], "only the meta row changes"
    other.do(finish())
    assert other.get(b"b") == b"2"


READS: dict[str, Callable[[], TransactionPart]] = {
    "a key": lambda: TransactionPart(reads=[KeyRead(key=b"b")]),
    "everything": lambda: TransactionPart(everything=True),
    "a range": lambda: TransactionPart(scans=[RangeRead(key=b"a", range_end=b"c", revision=1)]),
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("request_name", ["put", "increment", "delete range", "put in a txn"])
def test_read_locks_block_writes_until_finish(other: Harness, read: str, request_name: str) -> None:
    """Absent keys are locked too, so no phantom appears before the decision."""
    other.do(prepare(READS[read]()))
    other.restart()
    request = CONFLICTING_REQUESTS[request_name]
    assert isinstance(request, Submission)
    assert other.do(request).error.code == LOCKED
    assert other.do(prepare(puts(b="3"), "u")).error.code == LOCKED
    assert other.do(prepare(READS[read](), "v")).HasField("done"), "read locks are shared"
    assert other.get(b"b") is None, "plain reads are not blocked"
    other.do(finish())
    assert other.do(request).error.code == LOCKED, "the other reader still holds its lock"
    other.do(finish("v", committed=False))
    assert not other.do(request).HasField("error")


def change_nothing(_: Harness) -> None:
    """Change nothing; the control case."""


CHANGES: dict[str, Callable[[Harness], object]] = {
    "nothing": change_nothing,
    "another key": lambda harness: harness.put(b"z", b""),
    "an item": lambda harness: harness.put(b"b1", b"new"),
    "an item more": lambda harness: harness.put(b"b3", b""),
    "an item less": lambda harness: harness.do(Submission(delete=wire.Delete(key=b"b2"))),
    "one for another": lambda harness: harness.apply(
        Submission(delete=wire.Delete(key=b"b1")), Submission(put=Put(key=b"b0"))
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_scan_sees_every_change_of_its_range(other: Harness, change: str) -> None:
    other.put(b"b1", b"")
    revision = other.put(b"b2", b"")
    scan = RangeRead(key=b"b", range_end=b"c", revision=revision, count=2)
    CHANGES[change](other)
    result = other.do(prepare(TransactionPart(scans=[scan])))
    is_same = change in ("nothing", "another key")
    assert result.HasField("done") == is_same
    assert is_same or result.error.code == CONFLICT


def test_changed_read_key_is_a_conflict(other: Harness) -> None:
    revision = other.put(b"b", b"1")
    read = TransactionPart(reads=[KeyRead(key=b"b", mod_revision=revision)])
    assert other.read(wire.Query(validate=wire.Validate(part=read))).HasField("done")
    other.put(b"b", b"1")
    assert other.read(wire.Query(validate=wire.Validate(part=read))).error.code == CONFLICT
    assert other.do(prepare(read)).error.code == CONFLICT


def test_a_lease_waits_for_the_transaction_that_has_locked_its_key(other: Harness) -> None:
    other.do(Submission(lease_grant=wire.LeaseGrant(lease=5, ttl_ms=20)))
    for key in (b"b", b"c"):
        other.do(Submission(put=Put(key=key, value=b"1", lease=5)))
    other.do(prepare(TransactionPart(writes=[Operation(increment=wire.Increment(key=b"b"))])))
    expire = Submission(lease_expire=wire.LeaseExpire(leases=[5]))
    other.do(expire, stamp=other.stamp + 50)
    assert other.get(b"c") is None
    other.do(finish())
    assert other.get(b"b") == b"1", "the next expiry deletes the key"
    other.do(expire)
    assert other.get(b"b") is None
    assert other.machine.status().leases == 0


def test_transactions_over_limits_are_rejected(primary: Harness, other: Harness) -> None:
    for name in ("t", "u", "v"):
        assert other.do(prepare(puts(**{name: "1"}), name)).HasField("done")
    assert other.do(prepare(puts(w="1"), "w")).error.code == LIMIT_EXCEEDED
    scan = RangeRead(key=b"k", range_end=b"l", revision=99, count=5)
    for number in range(5):
        primary.put(b"k%d" % number, b"")
    far = wire.Decide(transaction=identity("far", 99_999), commit=True)
    assert primary.do(Submission(decide=far)).error.code == LIMIT_EXCEEDED
    assert primary.do(decide(TransactionPart(scans=[scan]))).error.code == RANGE_TOO_LARGE
    foreign = wire.Decide(transaction=TransactionId(number=b"." * 16, primary=OTHER))
    assert primary.do(Submission(decide=foreign)).error.code == WRONG_GROUP


def test_outcome_is_kept_for_retention_period(primary: Harness, other: Harness) -> None:
    other.do(prepare(puts(b="1")))
    primary.do(decide(puts(a="1")))
    primary.do(decide(puts(a="2"), "lone", participants=()))
    after = DEADLINE + CONFIG.transaction_outcome_retention_ms
    later = after + FORGET_STEP_MS
    assert primary.machine.maintenance(after) == []
    (forget,) = primary.machine.maintenance(later)
    primary.do(forget, stamp=after)
    assert primary.do(recover("lone")).recover.outcome == COMMITTED, (
        "the retention period has not passed"
    )
    primary.do(forget, stamp=later)
    assert primary.do(recover("lone")).recover.outcome == FORGOTTEN
    assert primary.do(recover()).recover.outcome == COMMITTED, "a participant has not finished"
    primary.restart()
    assert run_group_requests(primary, other, 0) == 1
    primary.do(forget)
    assert primary.do(recover()).recover.outcome == FORGOTTEN
    assert primary.machine.maintenance(later + 1) == []


@pytest.mark.parametrize("commit", [True, False])
def test_decision_after_retention_is_not_reported_as_aborted(
    primary: Harness, commit: bool
) -> None:
    primary.do(decide(puts(a="1"), participants=()))
    primary.put(b"a", b"2")
    late = DEADLINE + CONFIG.transaction_outcome_retention_ms + FORGET_STEP_MS
    (forget,) = primary.machine.maintenance(late)
    primary.do(forget, stamp=late)
    assert primary.do(decide(puts(a="1"), commit=commit)).error.code == STALE_SEQUENCE
    assert primary.get(b"a") == b"2"


def test_transaction_reported_as_aborted_cannot_prepare_at_primary(primary: Harness) -> None:
    """Otherwise three-phase commit could still commit it after the abort was reported."""
    late = wire.Prepare(transaction=identity(), part=puts(a="1"), participants=[PRIMARY, OTHER])
    assert primary.do(recover(), stamp=DEADLINE + 1).recover.outcome == ABORTED
    assert primary.do(Submission(prepare=late)).error.code == TRANSACTION_ABORTED


def test_unfinished_transactions_are_listed(primary: Harness, other: Harness) -> None:
    other.do(prepare(puts(b="1", c="2")), stamp=100)
    primary.do(decide(puts(a="1")), stamp=200)
    query = wire.Query(transactions=wire.TransactionsQuery())
    (at_participant,) = other.read(query).transactions.transactions
    (at_primary,) = primary.read(query).transactions.transactions
    assert (at_participant.outcome, at_participant.locks, at_primary.outcome) == (
        PENDING,
        2,
        COMMITTED,
    )
    assert list(at_primary.participants) == [OTHER]
    assert at_participant.transaction == at_primary.transaction == identity()


def test_retried_get_ignores_newer_locks(other: Harness) -> None:
    """Otherwise reads of a constantly written key would starve."""
    other.put(b"a", b"before")
    other.do(prepare(puts(a="one"), "one"))
    query = Query(get=wire.Get(key=b"a"))
    refused = other.read(query).error
    assert (refused.code, refused.log_time) == (LOCKED, other.stamp)
    query.asked_at = refused.log_time
    assert other.read(query).error.code == LOCKED, "the first lock is still held"
    other.do(finish("one"))
    other.do(prepare(puts(a="two"), "two"))
    assert other.read(query).get.item.value == b"one"
    assert other.read(Query(get=query.get)).error.code == LOCKED, "a new query sees the new lock"


@pytest.mark.parametrize(
    "query_fields", [{"get": wire.Get(key=b"a")}, {"range": Range(key=b"a", range_end=b"z")}]
)
def test_bounded_stale_read_waits_only_for_locks_older_than_bound(
    other: Harness, query_fields: dict[str, wire.Get | Range]
) -> None:
    """A transaction that held its locks at time `asked_at` may already have committed in another
    partition, so the read must wait for it. A transaction with newer locks cannot have.
    """
    other.do(prepare(puts(a="one")), stamp=100)
    query = Query(consistency=Query.STALE, **query_fields)  # type: ignore[arg-type]
    assert not other.read(query).HasField("error"), "an unbounded stale read ignores locks"
    query.staleness_ms_max = 50
    query.asked_at = 99
    assert not other.read(query).HasField("error")
    query.asked_at = 100
    assert other.read(query).error.code == LOCKED


def test_a_range_never_shows_a_write_without_one_that_was_acknowledged_before_it(
    primary: Harness, other: Harness
) -> None:
    other.do(prepare(puts(c="one"), "one"))
    query = Query(range=Range(key=b"a", range_end=b"z"))
    query.asked_at = other.read(query).error.log_time
    other.do(prepare(puts(a="two")))
    assert primary.do(decide(puts(z="two"))).decide.outcome == COMMITTED
    other.put(b"b", b"after two")
    other.do(finish("one"))
    assert other.read(query).error.code == LOCKED
    other.do(finish())
    assert [item.key for item in other.read(query).range.items] == [b"a", b"b", b"c"]


def test_writers_yield_to_repeatedly_blocked_range_read(other: Harness) -> None:
    later = prepare(puts(b="two"), "two")
    later.session = later.sequence = 1
    other.do(prepare(puts(a="one"), "one"))
    query = Query(range=Range(key=b"a", range_end=b"z"))
    query.asked_at = other.read(query).error.log_time
    assert not other.machine.must_yield([later], other.stamp), (
        "the first retry may succeed without help"
    )
    assert other.read(query).error.code == LOCKED
    assert other.machine.must_yield([later], other.stamp) == [0]
    other.do(finish("one"))
    assert other.read(query).HasField("range")
    assert not other.machine.must_yield([later], other.stamp)


def test_writers_do_not_yield_to_reader_blocked_by_dead_client(other: Harness) -> None:
    other.do(prepare(puts(a="one"), "one"))
    query = Query(range=Range(key=b"a", range_end=b"z"), asked_at=other.stamp)
    other.stamp += CONFIG.transaction_patience_ms
    assert other.read(query).error.code == LOCKED
    later = prepare(puts(b="two"), "two")
    later.session = later.sequence = 1
    assert not other.machine.must_yield([later], other.stamp)


def test_writers_yield_to_waiting_read_lock(other: Harness) -> None:
    other.do(prepare(puts(a="one"), "one"))
    everything = TransactionPart(everything=True)
    assert other.do(prepare(everything, "backup")).error.code == LOCKED
    later = prepare(puts(b="two"), "two")
    later.session = later.sequence = 1
    assert other.machine.must_yield([later], other.stamp + WAIT_MS_MIN) == [0]
    assert not other.machine.must_yield([later], other.stamp + WAIT_MS_MIN + 1), (
        "the reader has stopped retrying"
    )


def test_forget_passes_unsettled_records():
    primary = Harness(Config(range_keys_max=2, transaction_outcome_retention_ms=1000))
    for name in "ab":
        primary.do(decide(puts(key=name), name))
    primary.do(decide(puts(key="c"), "c", participants=()))
    late = DEADLINE + 1000 + FORGET_STEP_MS
    primary.apply(*primary.machine.maintenance(late), stamp=late)
    assert primary.do(recover("c")).recover.outcome == FORGOTTEN
    assert primary.do(recover("a")).recover.outcome == COMMITTED
