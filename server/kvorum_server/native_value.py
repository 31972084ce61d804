"""Dataclass behavior for the value classes of compiled modules; see ``build_core.py``.

Interpreted modules use real dataclasses and do not need this. Immutability is enforced only by
those dataclasses in tests, and by the type checker.
"""

from dataclasses import make_dataclass
from functools import cache
from typing import Any, ClassVar


@cache
def _fields_named(names: tuple[str, ...]) -> Any:
    return vars(make_dataclass("Model", names))["__dataclass_fields__"]


class _Fields:
    """A descriptor that lazily creates the metadata for ``dataclasses.fields`` and ``replace``."""

    def __get__(self, instance: object, owner: Any) -> Any:
        return _fields_named(owner.__match_args__)


class NativeValue:
    """Provides equality, hash, repr and copying for the fields in ``__match_args__``."""

    __dataclass_fields__: ClassVar[Any] = _Fields()

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and _values(self) == _values(other)

    def __hash__(self) -> int:
        return hash(_values(self))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({_arguments(self)})"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), _values(self)


def _values(value: Any) -> tuple[object, ...]:
    return tuple([getattr(value, name) for name in value.__match_args__])


def _arguments(value: Any) -> str:
    return ", ".join(f"{name}={getattr(value, name)!r}" for name in value.__match_args__)
