"""Validator of key-value commands, and the error codes of rejections."""

import pytest

from kvorum_proto.command_pb2 import (
    Compact,
    Compare,
    Delete,
    DeleteRange,
    ErrorCode,
    Increment,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    LeaseRevoke,
    Operation,
    Put,
    RaiseLevel,
    Range,
    SessionClose,
    SessionOpen,
    Submission,
    Txn,
)
from kvorum_proto.wire.tokens import TokenRange
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.validation import Validator

CONFIG = Config(
    key_bytes_max=8,
    value_bytes_max=100,
    request_bytes_max=104,
    transaction_operations_max=6,
    transaction_depth_max=2,
    lease_ttl_ms_min=10,
    lease_ttl_ms_max=20,
    lease_keep_alives_max=2,
)
INVALID, LIMIT, MALFORMED = (
    ErrorCode.INVALID_REQUEST,
    ErrorCode.LIMIT_EXCEEDED,
    ErrorCode.MALFORMED,
)


def code(submission: Submission) -> ErrorCode | None:
    error = Validator(CONFIG).check(submission)
    assert error is None or error.message, "every rejection has a message"
    return None if error is None else error.code


def txn(*success: Operation) -> Submission:
    return Submission(txn=Txn(success=success))


def put(key: bytes) -> Operation:
    return Operation(put=Put(key=key))


@pytest.mark.parametrize(
    "submission",
    [
        Submission(put=Put(key=b"k" * 8, value=b"v" * 96)),
        Submission(session=1, sequence=1, put=Put(key=b"k", ignore_value=True)),
        Submission(delete=Delete(key=b"k")),
        Submission(delete_range=DeleteRange(key=b"", range_end=b"\x00")),
        Submission(increment=Increment(key=b"k", minimum=1, maximum=1)),
        Submission(compact=Compact(revision=1)),
        Submission(session_open=SessionOpen()),
        Submission(session_close=SessionClose(session=3)),
        txn(put(b"a"), Operation(txn=Txn(success=[put(b"b")], failure=[put(b"b")]))),
        txn(Operation(range=Range(key=b"a", range_end=b"b"))),
        txn(Operation(range=Range(key=b"a", revision=3))),
        Submission(txn=Txn(compares=[Compare(key=b"a", version=0)])),
        Submission(txn=Txn(success=[put(b"a")], failure=[put(b"a")])),
        Submission(put=Put(key=b"\x00kind\x00", ttl_ms=10)),
        Submission(put=Put(key=b"k", lease=1)),
        Submission(delete_range=DeleteRange(key=b"\x00k")),
        Submission(lease_grant=LeaseGrant(lease=5, ttl_ms=20)),
        Submission(lease_revoke=LeaseRevoke(lease=5)),
        Submission(lease_keep_alive=LeaseKeepAlive(leases=[1, 2])),
        txn(
            Operation(lease_grant=LeaseGrant(ttl_ms=10)),
            Operation(lease_revoke=LeaseRevoke(lease=5)),
            Operation(lease_keep_alive=LeaseKeepAlive(leases=[1])),
        ),
    ],
)
def test_command_within_limits_is_admitted(submission: Submission) -> None:
    assert code(submission) is None


@pytest.mark.parametrize(
    ("submission", "expected"),
    [
        (Submission(), MALFORMED),
        (Submission(raise_level=RaiseLevel(level=2)), INVALID),
        (Submission(session=1, put=Put(key=b"k")), INVALID),
        (Submission(put=Put(value=b"v")), INVALID),
        (Submission(put=Put(key=b"\x00\x00k")), INVALID),
        (Submission(put=Put(key=b"\x001")), INVALID),
        (Submission(put=Put(key=b"k", sequential=True)), LIMIT),
        (Submission(put=Put(key=b"k", ttl_ms=9)), LIMIT),
        (Submission(put=Put(key=b"k", ttl_ms=21)), LIMIT),
        (Submission(put=Put(key=b"k", ttl_ms=10, lease=1)), INVALID),
        (Submission(put=Put(key=b"k", ttl_ms=10, ignore_lease=True)), INVALID),
        (Submission(lease_grant=LeaseGrant(lease=-1, ttl_ms=10)), INVALID),
        (Submission(lease_grant=LeaseGrant()), LIMIT),
        (Submission(lease_keep_alive=LeaseKeepAlive(leases=[1, 2, 3])), LIMIT),
        (Submission(lease_expire=LeaseExpire(leases=[1])), INVALID),
        (txn(Operation(lease_grant=LeaseGrant())), LIMIT),
        (txn(Operation(lease_keep_alive=LeaseKeepAlive(leases=[1, 2, 3]))), LIMIT),
        (Submission(put=Put(key=b"k" * 9)), LIMIT),
        (Submission(put=Put(key=b"k", value=b"v" * 101)), LIMIT),
        (Submission(put=Put(key=b"k" * 8, value=b"v" * 97)), LIMIT),
        (Submission(put=Put(key=b"k", value=b"v", ignore_value=True)), INVALID),
        (Submission(put=Put(key=b"k", lease=1, ignore_lease=True)), INVALID),
        (Submission(delete=Delete()), INVALID),
        (Submission(delete=Delete(key=b"\x00")), INVALID),
        (Submission(delete_range=DeleteRange()), INVALID),
        (Submission(delete_range=DeleteRange(key=b"\x00\x00")), INVALID),
        (Submission(delete_range=DeleteRange(key=b"k", range_end=b"l" * 10)), LIMIT),
        (Submission(increment=Increment(key=b"k", minimum=2, maximum=1)), INVALID),
        (Submission(txn=Txn(compares=[Compare(key=b"a")])), MALFORMED),
        (Submission(txn=Txn(compares=[Compare(version=1)])), INVALID),
        (txn(Operation()), MALFORMED),
        (txn(Operation(put=Put())), INVALID),
        (txn(Operation(range=Range(key=b"a", range_end=b"b", revision=3))), INVALID),
        (txn(*(put(b"%d" % n) for n in range(7))), LIMIT),
        (txn(*[Operation(delete=Delete(key=b"k" * 8))] * 20), LIMIT),
    ],
)
def test_invalid_or_oversized_command_is_rejected(
    submission: Submission, expected: ErrorCode
) -> None:
    assert code(submission) == expected


def test_an_unknown_relation_is_malformed() -> None:
    compare = Compare.FromString(Compare(key=b"a", version=1).SerializeToString() + b"\x08\x09")
    assert code(Submission(txn=Txn(compares=[compare]))) == MALFORMED


def test_nested_txn_may_use_what_the_longest_list_of_its_parent_leaves() -> None:
    puts = [put(b"a"), put(b"b"), put(b"c"), put(b"d")]
    nested = Operation(txn=Txn(success=puts, failure=puts))
    assert code(txn(nested, put(b"e"))) is None
    assert code(txn(nested, put(b"e"), put(b"f"))) == LIMIT
    assert code(Submission(txn=Txn(success=[nested], failure=puts[:3]))) == LIMIT


def test_operations_of_all_nested_txns_are_limited_in_total() -> None:
    read = Operation(range=Range(key=b"a"))
    siblings = [Operation(txn=Txn(success=[read] * 63))] * 16
    validator = Validator(Config())
    assert validator.check(txn(*siblings)) is None
    assert validator.check(txn(*siblings, read)).message == (
        "the request is too large: it has 1025 operations and compares in all nested txns, but the "
        "server's configuration allows at most 8 times transaction_operations_max (1024)"
    )


def test_transactions_nest_as_deep_as_the_limit() -> None:
    inner = Operation(txn=Txn(success=[put(b"a")]))
    assert code(txn(inner)) is None
    assert code(txn(Operation(txn=Txn(success=[inner])))) == LIMIT


@pytest.mark.parametrize(
    "operations",
    [
        [put(b"a"), put(b"a")],
        [put(b"a"), Operation(increment=Increment(key=b"a"))],
        [put(b"a"), Operation(delete=Delete(key=b"a"))],
        [Operation(delete_range=DeleteRange(key=b"a", range_end=b"c")), put(b"b")],
        [Operation(delete_range=DeleteRange(key=b"a", range_end=b"\x00")), put(b"z")],
        [Operation(txn=Txn(failure=[put(b"a")])), put(b"a")],
        [Operation(txn=Txn(success=[put(b"a")])), Operation(txn=Txn(failure=[put(b"a")]))],
        [Operation(txn=Txn(success=[Operation(delete=Delete(key=b"a"))])), put(b"a")],
        [
            Operation(txn=Txn(success=[put(b"a")])),
            Operation(txn=Txn(failure=[Operation(delete=Delete(key=b"a"))])),
        ],
    ],
)
def test_no_key_is_written_twice_on_any_path(operations: list[Operation]) -> None:
    assert code(txn(*operations)) == INVALID
    assert code(Submission(txn=Txn(failure=operations))) == INVALID


SEQUENTIAL = Operation(put=Put(key=b"a", sequential=True))


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (SEQUENTIAL, INVALID),
        (Operation(delete=Delete(key=b"a" + b"0" * 15 + b"7")), INVALID),
        (Operation(delete_range=DeleteRange(key=b"a", range_end=b"b")), INVALID),
        (put(b"a"), None),
        (Operation(delete=Delete(key=b"a")), None),
        (Operation(delete_range=DeleteRange(key=b"ag", range_end=b"b")), None),
        (Operation(delete_range=DeleteRange(key=b"0", range_end=b"a0")), None),
    ],
)
def test_sequential_put_conflicts_with_any_key_it_may_write(
    other: Operation, expected: ErrorCode | None
) -> None:
    config = Config()
    error = Validator(config).check(txn(SEQUENTIAL, other))
    assert (None if error is None else error.code) == expected


def test_exclusive_branches_may_put_and_delete_one_key() -> None:
    either = Txn(success=[put(b"a")], failure=[Operation(delete=Delete(key=b"a"))])
    assert code(txn(Operation(txn=either))) is None


def test_deleting_key_twice_is_allowed() -> None:
    delete = Operation(delete=Delete(key=b"a"))
    assert code(txn(delete, delete, put(b"b"))) is None


OWN, FOREIGN = b"greeting", b"plain"
UPPER_HALF = TokenRange.of_partition(1, 2)


@pytest.mark.parametrize(
    "submission",
    [
        Submission(put=Put(key=FOREIGN)),
        Submission(delete=Delete(key=FOREIGN)),
        Submission(increment=Increment(key=FOREIGN)),
        Submission(delete_range=DeleteRange(key=FOREIGN)),
        txn(Operation(range=Range(key=FOREIGN))),
        txn(put(OWN), Operation(txn=Txn(failure=[put(FOREIGN)]))),
        Submission(txn=Txn(compares=[Compare(key=FOREIGN, version=0)])),
    ],
)
def test_key_of_other_partition_is_rejected(submission: Submission) -> None:
    assert Validator(Config()).check(submission) is None, "a single partition accepts any key"
    error = Validator(Config(), UPPER_HALF).check(submission)
    assert error is not None
    assert error.code == ErrorCode.WRONG_GROUP


def test_partition_accepts_own_keys_and_global_ranges() -> None:
    validator = Validator(Config(), UPPER_HALF)
    assert validator.check(txn(put(OWN), Operation(range=Range(range_end=b"\x00")))) is None
    assert validator.check(Submission(delete_range=DeleteRange(range_end=b"\x00"))) is None


def test_a_sequential_put_needs_a_tag_when_there_are_several_partitions() -> None:
    validator = Validator(Config(), UPPER_HALF)
    tagged, untagged = Put(key=b"{greeting}", sequential=True), Put(key=OWN, sequential=True)
    assert validator.check(Submission(put=tagged)) is None
    error = validator.check(Submission(put=untagged))
    assert error is not None
    assert "{tag}" in error.message
