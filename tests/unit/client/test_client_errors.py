"""Tests that every wire error code maps to a public exception class."""

import inspect

import pytest

import kvorum
from kvorum import _errors
from kvorum._errors import Compacted, InvalidRequest, KvorumError, from_wire
from kvorum_proto import command_pb2 as wire

CODES = [value.number for value in wire.DESCRIPTOR.enum_types_by_name["ErrorCode"].values]
CLASSES = [
    value
    for value in vars(_errors).values()
    if inspect.isclass(value) and issubclass(value, KvorumError)
]


@pytest.mark.parametrize("code", CODES)
def test_every_error_code_has_an_exception(code: wire.ErrorCode) -> None:
    error = from_wire(wire.Error(code=code, message="what to do", oldest_revision=7))
    assert isinstance(error, KvorumError)
    assert str(error) == "what to do"
    assert error._code == code
    if code != wire.UNSPECIFIED:
        assert type(error) is not KvorumError, "each error code needs its own class"


def test_unknown_error_code_maps_to_base_error() -> None:
    error = from_wire(wire.Error(code=999))  # type: ignore[arg-type]
    assert type(error) is KvorumError
    assert "999" in str(error)


def test_compacted_error_carries_oldest_revision() -> None:
    error = from_wire(wire.Error(code=wire.COMPACTED, message="gone", oldest_revision=7))
    assert isinstance(error, Compacted)
    assert error.oldest_revision == 7


@pytest.mark.parametrize("error", CLASSES, ids=lambda error: error.__name__)
def test_every_error_class_is_exported(error: type[KvorumError]) -> None:
    assert error.__name__ in kvorum.__all__


def test_message_with_huge_key_is_shortened_and_keeps_its_end() -> None:
    error = InvalidRequest(f"key {'k' * 9_000_000} begins with a zero byte; such keys are reserved")
    assert len(str(error)) < 300
    assert str(error).endswith("kkk begins with a zero byte; such keys are reserved")


def test_errors_accept_standard_exception_arguments() -> None:
    """Applications subclass these errors and raise them in their own tests."""

    class CustomError(KvorumError):
        pass

    assert CustomError("what", 5).args == ("what", 5)
    assert str(KvorumError(5)) == "5"
    assert kvorum.Locked().args == kvorum.UnknownOutcome().args == ()
    assert kvorum.UnknownOutcome("what", 5).args == ("what", 5)
    assert kvorum.DeadlineExceeded(110, "timed out").errno == 110


def test_message_with_huge_value_is_short() -> None:
    error = InvalidRequest("key " + "k" * 9_000_000 + " not found")
    assert len(str(error)) < 200


def test_only_errors_of_outages_and_contention_are_temporary() -> None:
    kinds = [getattr(kvorum, name) for name in kvorum.__all__]
    errors = [kind for kind in kinds if inspect.isclass(kind) and issubclass(kind, KvorumError)]
    assert {kind.__name__ for kind in errors if kind.is_temporary} == {
        *("Unavailable", "Busy", "DiskFull", "ClusterFrozen", "TooStale", "WrongGroup"),
        *("DeadlineExceeded", "UnknownOutcome", "Conflict", "Locked", "TransactionAborted"),
        *("LeaseLost", "LockLost", "StaleToken"),
    }
