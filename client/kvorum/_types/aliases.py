"""Type aliases for the signatures of public methods."""

from datetime import datetime, timedelta
from typing import Any

type Bytes = str | bytes
"""A key, value or name. A `str` is encoded as UTF-8."""

type MaybeNone = Any
"""Marks a result that is None only if the caller chooses so. As in typeshed, type checkers treat
`int | MaybeNone` as an `int`, and allow a check for None without requiring it.
"""

Duration = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

Time = datetime | timedelta | str
"""A moment in the past: a `datetime`, an age, or a string such as `"10m ago"` or ISO 8601. A time
without a zone is local.
"""
