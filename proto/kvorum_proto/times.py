"""Parses and formats durations and the wall-clock times of revisions."""

import re
from datetime import UTC, datetime, timedelta

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)

_UNITS = {
    "ms": 0.001,
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}
_AMOUNT = re.compile(rf"(\d+(?:\.\d+)?) *({'|'.join(_UNITS)})(?![a-z]) *")


def parse_seconds(text: str) -> float:
    """Return a duration in seconds, which is also the default unit.

    >>> [parse_seconds(text) for text in ("1.5", "250ms", "1m", "1h30m", "2 days")]
    [1.5, 0.25, 60.0, 5400.0, 172800.0]
    """
    if re.fullmatch(f"(?:{_AMOUNT.pattern})+", text):
        return sum(float(number) * _UNITS[unit] for number, unit in _AMOUNT.findall(text))
    try:
        return float(text)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a duration; give seconds, or units as in 500ms, 90s, 1h30m or 2d"
        ) from None


def parse_time(value: datetime | timedelta | str) -> datetime:
    """Return `value` in the local zone, which is also the default. A `timedelta` is an age.

    >>> parse_time("2026-03-01T12:00+01:00") == parse_time("2026-03-01 11:00:00Z")
    True
    >>> round((parse_time("0s ago") - parse_time("1h 30m ago")).total_seconds() / 60)
    90
    """
    moment = value
    try:
        if isinstance(moment, str) and re.fullmatch(f"(?:{_AMOUNT.pattern})+ago", moment):
            moment = timedelta(seconds=parse_seconds(moment.removesuffix("ago")))
        # ISO 8601 allows 20260301, but that may be a revision.
        elif isinstance(moment, str) and not moment.isdigit():
            moment = datetime.fromisoformat(moment)
        if isinstance(moment, timedelta):
            moment = datetime.now(UTC) - moment
        if isinstance(moment, datetime):
            return moment.astimezone()
    except (ValueError, OverflowError, OSError):
        pass
    raise ValueError(
        f"{value!r} is not a time; give an age such as '10m ago', or ISO 8601 such as "
        "2026-03-01T12:00:00Z"
    )


def to_microseconds(moment: datetime) -> int:
    """Return the Unix time of `moment`."""
    return (moment - EPOCH) // MICROSECOND


def from_microseconds(time_us: int) -> datetime:
    """Return the Unix time `time_us` in the local zone."""
    return (EPOCH + time_us * MICROSECOND).astimezone()
