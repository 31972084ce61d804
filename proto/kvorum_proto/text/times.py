"""Parse the times that users enter, and convert times to and from Unix microseconds."""

import re
import time
from datetime import UTC, date, datetime, timedelta, timezone

from kvorum_proto.text.amounts import AmbiguousDuration, duration_ms

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS_AGO = {"today": 0, "yesterday": 1}
_ZONE_HOURS = {
    **dict.fromkeys(("Z", "UTC", "GMT", "WET"), 0),
    **dict.fromkeys(("BST", "CET", "WEST"), 1),
    **dict.fromkeys(("CEST", "EET"), 2),
    "EEST": 3,
    "GST": 4,
}
"""The zones that the dashboard shows by name. It shows other zones as offsets, such as GMT-5."""

_ISO_DATE = r"\d{4}-\d\d-\d\d|\d{8}|\d{4}-?w\d\d-?\d"
_DATE = rf"{_ISO_DATE}|today|yesterday|\d\d? (?:sept|{'|'.join(_MONTHS)}) \d{{4}}"
_CLOCK = r"\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?"
# A time without colons must follow a date. Even then, 14-05 is rejected, because it is more likely
# a mistyped 14:05 than an hour with a zone.
_SHORT_CLOCK = r"(?<=\d[t_ ])(?:\d{6}(?:[.,]\d+)?|\d{4}|\d\d(?!-))"
_OFFSET = r"(?:utc|gmt)?([+-])(\d\d|\d(?!\d))(?::?([0-5]\d)(?::?([0-5]\d))?)?"
_TIME = (
    rf"(?:(?P<date>{_DATE})(?:[t_ ]|, | at ))?(?P<clock>{_CLOCK}|{_SHORT_CLOCK})"
    r" ?(?P<zone>[a-z]{1,5}|(?:utc|gmt)?[+-][\d:]+)?"
)


class RelativeTime(datetime):
    """A time that was given as an age, and therefore depends on this machine's clock."""


class _ClockChange(ValueError):
    """A local time is skipped or repeated by daylight saving time."""


def parse_time(value: datetime | timedelta | str) -> datetime:
    """Return `value` as a time in the local zone.

    A time without a zone is local, and a `timedelta` is an age.

    >>> parse_time("2026-03-01T12:00+01:00") == parse_time("2026-03-01 11:00:00Z")
    True
    >>> round((parse_time("0s ago") - parse_time("1h 30m ago")).total_seconds() / 60)
    90
    """
    try:
        moment = _parse(" ".join(value.split())) if isinstance(value, str) else value
        if isinstance(moment, timedelta):
            moment = from_microseconds(time.time_ns() // 1000 - moment // MICROSECOND)
            return RelativeTime.combine(moment.date(), moment.timetz())
        if isinstance(moment, RelativeTime):
            return moment  # an earlier result of this function
        if moment.tzinfo is None:
            # If the local time occurs twice, `fold` selects the instant. `datetime.now()` sets it.
            return _local_times(moment)[moment.fold]
        return moment.astimezone()
    except _ClockChange, AmbiguousDuration:
        raise
    except ValueError, OverflowError, OSError:
        raise ValueError(
            f"{value!r} is not a time; give one such as '10m ago', 14:05, 'yesterday 17:00', "
            "2026-03-01T12:00:00Z or @1772366400"
        ) from None


def _parse(text: str) -> datetime | timedelta:
    # An age keeps its case, which distinguishes "1M" from "1m".
    if text.lower().endswith("ago") and (age_ms := duration_ms(text[:-3])) is not None:
        return round(age_ms * 1000) * MICROSECOND
    text = text.lower()
    if found := re.fullmatch(r"@(\d+)(?:\.(\d+))?", text):
        return from_microseconds(int(found[1] + (found[2] or "").ljust(6, "0")[:6]))
    # ISO 8601 allows 20260301, but that may be a revision.
    if re.fullmatch(_ISO_DATE, text) and not text.isdigit():
        text += " 00:00"
    if not (found := re.fullmatch(_TIME, text)):
        raise ValueError(text)
    clock = re.sub(r"^(?=\d:)", "0", found["clock"])
    name = found["zone"] or ""
    zone = _zone(name)
    day = _date(found["date"] or "today", zone)
    moment = datetime.fromisoformat(f"{day}T{clock}").replace(tzinfo=zone)
    if zone:
        return moment
    # Any other zone name must be the local zone's. It selects one instant of a repeated hour.
    instants = {local for local in _local_times(moment) if name.upper() in ("", local.tzname())}
    if not instants:
        raise ValueError(name)
    first, *others = sorted(instants)
    if others:
        raise _ClockChange(
            f"{moment} occurs twice in the local zone, because daylight saving time ends; give "
            f"{first.isoformat()} or {others[0].isoformat()}"
        )
    return first


def _date(text: str, zone: timezone | None) -> date:
    if text in _DAYS_AGO:
        return datetime.now(zone).date() - timedelta(days=_DAYS_AGO[text])
    if " " not in text:
        return date.fromisoformat(text.upper())
    day, month, year = text.split()
    return date(int(year), _MONTHS.index(month[:3]) + 1, int(day))


def _zone(name: str) -> timezone | None:
    if found := re.fullmatch(_OFFSET, name):
        hours, minutes, seconds = map(int, found.groups("0")[1:])
        offset = timedelta(hours=hours, minutes=minutes, seconds=seconds)
        return timezone(-offset if found[1] == "-" else offset)
    if name.upper() in _ZONE_HOURS:
        return timezone(timedelta(hours=_ZONE_HOURS[name.upper()]))
    return None


def _local_times(naive: datetime) -> list[datetime]:
    """Return the first and the last instant at which the local clock shows `naive`."""
    found = [naive.replace(fold=fold).astimezone() for fold in (0, 1)]
    # A skipped time does not survive the conversion to UTC and back.
    if any(local.astimezone(UTC).astimezone().replace(tzinfo=None) != naive for local in found):
        raise _ClockChange(
            f"{naive} does not exist in the local zone, because daylight saving time starts; give "
            "another time, or add a zone such as +01:00"
        )
    return found


def to_microseconds(moment: datetime) -> int:
    return (moment - EPOCH) // MICROSECOND


def from_microseconds(time_us: int) -> datetime:
    """Return the Unix time `time_us` in the local zone."""
    return (EPOCH + time_us * MICROSECOND).astimezone()
