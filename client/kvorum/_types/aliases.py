"""Type aliases for the signatures of public methods."""

from datetime import datetime, timedelta
from typing import Any, TypeAlias

Bytes: TypeAlias = str | bytes
"""A key, value or name. A `str` is encoded as UTF-8."""

MaybeNone: TypeAlias = Any
"""Marks a result that is None only if the caller chooses so. As in typeshed, type checkers treat
`int | MaybeNone` as an `int`, and allow a check for None without requiring it.
"""

Duration: TypeAlias = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

Time: TypeAlias = datetime | timedelta | str
"""A moment in the past: a `datetime`, an age, or a string such as `"10m ago"` or ISO 8601. A time
without a zone is local.
"""
