"""Load the pickles of earlier releases, whose classes had fewer fields.

A frozen dataclass with slots is pickled as the list of its field values. New fields must therefore
be added at the end of the class, with a default.
"""

from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from typing import Any


def accept_older_pickles(kind: Any) -> None:
    if is_dataclass(kind) and "__slots__" in vars(kind):
        setattr(kind, "__setstate__", _set_fields)  # noqa: B010 - mypy rejects the assignment


def _set_fields(instance: Any, values: Sequence[object]) -> None:
    for position, field in enumerate(fields(instance)):
        value = values[position] if position < len(values) else field.default
        object.__setattr__(instance, field.name, value)
