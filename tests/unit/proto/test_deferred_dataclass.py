"""Classes whose methods are compiled when first used, beside those of the standard decorator."""

import copy
import dataclasses
import inspect
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from kvorum_proto.deferred_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Deferred:
    """A value."""

    name: str
    sizes: tuple[int, ...] = ()
    notes: list[str] = dataclasses.field(default_factory=list, compare=False, repr=False)


@dataclasses.dataclass(frozen=True, slots=True)
class Standard:
    """A value."""

    name: str
    sizes: tuple[int, ...] = ()
    notes: list[str] = dataclasses.field(default_factory=list, compare=False, repr=False)


@dataclass(slots=True, kw_only=True)
class Changeable:
    """Something that changes."""

    count: int = 0


def fails_to(act: Callable[[], object]) -> tuple[type[Exception], str]:
    with pytest.raises((AttributeError, TypeError)) as raised:
        act()
    return raised.type, str(raised.value).replace("Standard", "Deferred")


def behaviour(kind: Any) -> list[object]:
    """What can be seen of a class and its values."""
    one, same, other = kind("a", (1,)), kind("a", (1,), ["note"]), kind("b")
    return [
        repr(one).replace("Standard", "Deferred"),
        (one == same, one == other, hash(one) == hash(same), one == "a", {one: 1}[same]),
        (kind("x").notes is kind("x").notes, other.sizes),
        dataclasses.replace(one, name="c").name,
        dataclasses.asdict(same),
        (kind.__match_args__, kind.__slots__, dataclasses.is_dataclass(kind)),
        str(inspect.signature(kind)),
        pickle.loads(pickle.dumps(same)) == same,
        copy.copy(same).notes,
        fails_to(lambda: setattr(one, "name", "c")),
        fails_to(lambda: delattr(one, "name")),
        fails_to(lambda: kind()),
        fails_to(lambda: one < other),
    ]


def test_there_is_no_difference() -> None:
    assert behaviour(Deferred) == behaviour(Standard)


def test_methods_are_compiled_when_they_are_used() -> None:
    @dataclass(frozen=True, slots=True)
    class Fresh:
        """Nobody has used it."""

        name: str

    assert not any(inspect.isfunction(vars(Fresh)[name]) for name in ("__init__", "__eq__"))
    assert Fresh("a").name == "a"
    assert inspect.isfunction(vars(Fresh)["__init__"])
    assert not inspect.isfunction(vars(Fresh)["__eq__"])


def test_a_frozen_value_gets_no_new_fields() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):  # the standard one fails with TypeError
        setattr(Deferred("a"), "colour", "red")  # noqa: B010 - type checkers know it, too


def test_what_is_not_frozen_changes_and_has_no_hash() -> None:
    one = Changeable(count=1)
    one.count += 1
    assert one == Changeable(count=2)
    with pytest.raises(TypeError, match="unhashable"):
        hash(one)


def test_a_class_with_a_method_of_its_own_keeps_it() -> None:
    @dataclass(frozen=True)
    class Quiet:
        """Says what it wants."""

        name: str

        def __repr__(self) -> str:
            return "..."

    assert repr(Quiet("a")) == "..."
    assert Quiet("a") == Quiet("a")


def test_a_dataclass_may_inherit_from_one() -> None:
    @dataclasses.dataclass(frozen=True)
    class Longer(Deferred):
        """With one more."""

        colour: str = "red"

    assert Longer("a") == Longer("a", (), [], "red")
    with pytest.raises(dataclasses.FrozenInstanceError):
        Longer("a").colour = "blue"  # type: ignore[misc]
