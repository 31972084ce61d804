"""What a dataclass of a compiled module does beside its constructor; see ``build_core.py``.

Interpreted modules have real dataclasses and no use for this. That a frozen value is never changed
is seen to by them, in tests, and by the type checker.
"""

from dataclasses import make_dataclass
from functools import cache
from typing import Any, ClassVar


@cache
def _fields_named(names: tuple[str, ...]) -> Any:
    return vars(make_dataclass("Model", names))["__dataclass_fields__"]


class _Fields:
    """What ``dataclasses.fields`` and ``replace`` look for, made when one of them does."""

    def __get__(self, instance: object, owner: Any) -> Any:
        return _fields_named(owner.__match_args__)


class NativeValue:
    """Compares, prints and copies by the fields that a subclass names in ``__match_args__``."""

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
