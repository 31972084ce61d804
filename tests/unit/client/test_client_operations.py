"""Tests for converting operations to wire messages and wire results to Python objects."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._core.results import txn_result
from kvorum._core.routing import has_wide_range, keys_of
from kvorum._errors import InvalidRequest
from kvorum._operations import (
    Compare,
    Delete,
    DeleteRange,
    Field,
    Get,
    Increment,
    Operation,
    Put,
    RecipeKey,
    Scan,
    Txn,
    as_bytes,
    as_int64,
    as_key,
    prefix_end,
    range_of,
    write_txn,
)
from kvorum._types import DeleteRangeResult, Item, PutResult, ScanResult, TxnResult
from kvorum_proto import command_pb2 as wire


def message_of(txn: Txn) -> wire.Txn:
    """Return the wire message for `txn`."""
    message = wire.Txn()
    write_txn(message, txn)
    return message


@pytest.mark.parametrize("value", [1, 1.5, None, ["a"], True])
def test_keys_and_values_must_be_str_or_bytes(value: object) -> None:
    with pytest.raises(TypeError, match="must be str or bytes"):
        as_bytes(value, "key")  # type: ignore[arg-type]


@pytest.mark.parametrize("value", [1 << 63, -(1 << 63) - 1])
def test_integers_beyond_64_bits_are_rejected(value: int) -> None:
    with pytest.raises(InvalidRequest, match="64-bit"):
        as_int64(value, "by")


@pytest.mark.parametrize("value", ["1", 1.0, True])
def test_non_integer_is_rejected(value: object) -> None:
    with pytest.raises(TypeError, match="must be int"):
        as_int64(value, "by")  # type: ignore[arg-type]


KEYS_OF_USERS = st.binary(min_size=1, max_size=5).filter(lambda key: key[0] != 0)


@given(st.just(b"") | KEYS_OF_USERS, KEYS_OF_USERS)
def test_prefix_range_contains_exactly_matching_keys(prefix: bytes, key: bytes) -> None:
    start, end = range_of(None, None, prefix)
    inside = key >= start and (end == b"\x00" or key < end)
    assert inside == key.startswith(prefix)


RESERVED_KEY = "\x00lock"
KEY_CONSUMERS: list[Callable[[str | bytes], object]] = [
    as_key,
    lambda key: range_of(key, None, None),
    lambda key: range_of(None, key, None),
    lambda key: range_of(None, None, key),
    lambda key: Field("version", key),
    lambda key: Field("version", "a", key),
    lambda key: message_of(Txn(then=[Put(key, "")])),
    lambda key: message_of(Txn(then=[Get(key)])),
    lambda key: message_of(Txn(then=[Delete(key)])),
    lambda key: message_of(Txn(then=[Increment(key)])),
    lambda key: message_of(Txn(then=[Scan(prefix=key)])),
    lambda key: message_of(Txn(then=[DeleteRange(start=key)])),
]


@pytest.mark.parametrize("name", KEY_CONSUMERS)
def test_reserved_keys_are_allowed_only_for_recipes(name: Callable[[str | bytes], object]) -> None:
    for key in (RESERVED_KEY, RESERVED_KEY.encode()):
        with pytest.raises(InvalidRequest, match="reserved"):
            name(key)
    assert name(RecipeKey(RESERVED_KEY.encode())) is not None


@pytest.mark.parametrize("given", [(None, None, None), (None, None, ""), ("", None, None)])
def test_unbounded_range_excludes_reserved_keys(
    given: tuple[str | None, str | None, str | None],
) -> None:
    assert range_of(*given) == (b"\x01", b"\x00")


@given(st.binary())
def test_prefix_end_is_greater_than_all_matching_keys(prefix: bytes) -> None:
    end = prefix_end(prefix)
    assert end == b"\x00" or (prefix + b"\xff" * 3 < end and not end.startswith(prefix))


def test_conflicting_or_empty_range_bounds_are_rejected() -> None:
    with pytest.raises(InvalidRequest, match="not both"):
        range_of("a", None, "b")
    with pytest.raises(InvalidRequest, match="end is empty"):
        range_of("a", "", None)


@pytest.mark.parametrize(
    ("compare", "relation", "target", "value"),
    [
        (Field("value", "a") == "1", wire.Compare.EQUAL, "value", b"1"),
        (Field("value", "a") != b"1", wire.Compare.NOT_EQUAL, "value", b"1"),
        (Field("version", "a") < 3, wire.Compare.LESS, "version", 3),
        (Field("mod_revision", "a") > 3, wire.Compare.GREATER, "mod_revision", 3),
        (Field("create_revision", "a") == 0, wire.Compare.EQUAL, "create_revision", 0),
    ],
)
def test_field_comparison_builds_condition(
    compare: Compare, relation: wire.Compare.Relation, target: str, value: object
) -> None:
    assert compare.message.relation == relation
    assert compare.message.WhichOneof("target") == target
    assert getattr(compare.message, target) == value
    assert "a" in repr(compare)


def test_range_condition_sets_range_end() -> None:
    assert (Field("version", "a", "b") == 0).message.range_end == b"b"


def test_condition_cannot_be_used_as_bool() -> None:
    with pytest.raises(TypeError, match="when="):
        bool(Field("version", "a") == 0)
    with pytest.raises(TypeError, match="has no truth value"):
        bool(Field("version", "a"))
    with pytest.raises(TypeError, match="unhashable"):
        hash(Field("version", "a"))


def test_field_comparison_with_wrong_type_is_rejected() -> None:
    with pytest.raises(TypeError, match="str or bytes"):
        assert Field("value", "a") == 1
    with pytest.raises(TypeError, match="with int"):
        assert Field("version", "a") == "1"


def test_keys_of_txn_include_all_branches_and_nested_txns() -> None:
    inner = Txn(when=[Field("version", "f") == 0], then=[Put("g", "1")])
    txn = Txn(
        when=[Field("value", "a") == "1"],
        then=[Put("b", "1"), Get("c"), inner],
        otherwise=[Delete("d"), Increment("e", 2, minimum=0, maximum=9)],
    )
    message = message_of(txn)
    assert keys_of(message) == {b"a", b"b", b"c", b"d", b"e", b"f", b"g"}
    assert not has_wide_range(message)
    assert message.failure[1].increment.maximum == 9


@pytest.mark.parametrize("operation", [DeleteRange(prefix="a"), Scan(prefix="a", limit=3)])
def test_wide_range_is_detected_in_nested_txn(operation: Operation) -> None:
    assert has_wide_range(message_of(Txn(then=[Txn(otherwise=[operation])])))


def test_range_condition_counts_as_wide_range() -> None:
    assert has_wide_range(message_of(Txn(when=[Field("version", "a", "b") == 0])))


def test_range_within_one_tag_is_not_wide() -> None:
    inside = Txn(when=[Field("version", "{a}1", "{a}2") == 0], then=[Scan(prefix="{a}")])
    assert not has_wide_range(message_of(inside))


def test_invalid_objects_in_txn_are_rejected() -> None:
    with pytest.raises(TypeError, match="a txn operation must be"):
        message_of(Txn(then=["put"]))  # type: ignore[list-item]
    with pytest.raises(TypeError, match="'when' argument of a txn must contain conditions"):
        message_of(Txn(when=[True]))  # type: ignore[list-item]


def test_txn_results_match_operation_types() -> None:
    item = wire.Item(key=b"c", value=b"3", create_revision=2, mod_revision=3, version=2)
    page = wire.Result(range=wire.RangeResult(revision=5, items=[item], count=1, next_key=b"d"))
    answer = wire.TxnResult(
        revision=5,
        succeeded=True,
        results=[
            wire.Result(put=wire.PutResult(revision=5)),
            page,
            wire.Result(range=wire.RangeResult(revision=5)),
            page,
            wire.Result(increment=wire.IncrementResult(revision=5, value=-7)),
            wire.Result(delete_range=wire.DeleteRangeResult(revision=5, deleted=2)),
            wire.Result(txn=wire.TxnResult(revision=5, succeeded=False)),
        ],
    )
    operations: list[Operation] = [
        Put("a", "1"),
        Get("c"),
        Get("x"),
        Scan(prefix="c"),
        Increment("n"),
    ]
    operations += [DeleteRange(prefix="y"), Txn()]
    found = Item(b"c", b"3", 2, 3, 2)
    result = txn_result(answer, Txn(then=operations))
    assert result.results == (
        PutResult(5),
        found,
        None,
        ScanResult(5, (found,), 1, b"d"),
        -7,
        DeleteRangeResult(5, 2),
        TxnResult(False, 5, ()),
    )
    scanned = result.results[3]
    assert isinstance(scanned, ScanResult)
    assert scanned.more
