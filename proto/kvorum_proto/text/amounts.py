"""The grammar of durations and sizes, such as ``1h30m`` and ``512Mi``.

Server options, CLI flags and ages such as ``1w ago`` all use it. They differ only in the unit of a
plain number. Units ignore case, except that ``M``, and in some contexts ``m``, is rejected where it
could mean months.
"""

import re
from collections.abc import Iterable, Mapping
from fractions import Fraction

_MINUTE_MS = 60_000
_DAY_MS = 86_400_000
_DURATION_UNITS: Mapping[str, int] = {
    "ms": 1,
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "minute", "minutes"), _MINUTE_MS),
    **dict.fromkeys(("h", "hour", "hours"), 60 * _MINUTE_MS),
    **dict.fromkeys(("d", "day", "days"), _DAY_MS),
    **dict.fromkeys(("w", "week", "weeks"), 7 * _DAY_MS),
}
"""The milliseconds in each unit."""
_SIZE_UNITS: Mapping[str, int] = {
    "b": 1,
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("kmgt", 1)},
    **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgt", 1)},
}
"""The bytes in each unit. ``512M`` is missing because Docker and Kubernetes disagree on it."""

_INTEGER = re.compile(r"-?[0-9]{1,18} ?")
_TERM = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,30})?) *([A-Za-z]+) *")
_TERMS = re.compile(f"(?:{_TERM.pattern})+")

_SUFFIXES: Mapping[str, Mapping[str, int]] = {
    "bytes": {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10},
    "ms": {"h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
    "us": {},
    "ticks": {},
    "number": {},
}
"""The suffixes for output and their factors, largest first."""
_EXAMPLES = {"bytes": "64KiB, 512Mi or 1.5GB", "ms": "500ms, 90s, 1h30m or 2d"}
_SIZES = ("B", "kB", "MB", "GB", "TB")


class AmbiguousDuration(ValueError):
    """The ``m`` in a duration could mean minutes or months."""


def duration_ms(text: str, *, is_retention: bool = False) -> Fraction | None:
    """Return the milliseconds in `text`, or None unless it consists of numbers with units.

    `is_retention` means that months are a plausible length, so that even ``6m`` is ambiguous.

    >>> [int(duration_ms(text)) for text in ("1.5s", "1h30m", "1 week")]
    [1500, 5400000, 604800000]
    """
    if not _TERMS.fullmatch(text):
        return None
    terms = _TERM.findall(text)
    if any(unit.lower() not in _DURATION_UNITS for _, unit in terms):
        return None
    factors = [_DURATION_UNITS[unit.lower()] for _, unit in terms]
    total = Fraction(0)
    for index, (number, unit) in enumerate(terms):
        earlier = factors[:index]
        later = factors[index + 1 :]
        # Units are written from large to small, so the neighbours show what "m" means.
        precedes_days = any(factor >= _DAY_MS for factor in later)
        is_minutes = any(factor > _MINUTE_MS for factor in earlier) or any(
            factor < _MINUTE_MS for factor in later
        )
        suspect_units = ("m", "M") if is_retention else ("M",)
        is_ambiguous = unit in suspect_units and not is_minutes
        is_months = unit in ("m", "M") and precedes_days
        if is_ambiguous or is_months:
            raise AmbiguousDuration(
                f"{number}{unit} could mean minutes or months; give {number}min, or days as in 30d"
            )
        total += Fraction(number) * factors[index]
    return total


def size_in_bytes(text: str) -> Fraction | None:
    """Return the bytes in `text`, or None unless it is a number with a unit.

    >>> [int(size_in_bytes(text)) for text in ("1.5kB", "2Ki", "2 KiB")]
    [1500, 2048, 2048]
    """
    term = _TERM.fullmatch(text)
    if term is None or term[2].lower() not in _SIZE_UNITS:
        return None
    return Fraction(term[1]) * _SIZE_UNITS[term[2].lower()]


def parse_seconds(text: str) -> float:
    """Return the seconds in `text`, or raise ValueError. A plain number means seconds.

    >>> [parse_seconds(text) for text in ("1.5", "250ms", "1m", "1h30m", "2 days")]
    [1.5, 0.25, 60.0, 5400.0, 172800.0]
    """
    milliseconds = duration_ms(text)
    if milliseconds is not None:
        return float(milliseconds / 1000)
    try:
        return float(text)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a duration; give seconds, or units as in {_EXAMPLES['ms']}"
        ) from None


def unit_of(name: str) -> str:
    """Return the unit of an option: bytes, ms, us, ticks, or number for plain counts.

    >>> unit_of("log_bytes_max"), unit_of("sessions_max")
    ('bytes', 'number')
    """
    return next((word for word in name.split("_") if word in _SUFFIXES), "number")


def amount_of(name: str, value: int) -> str:
    """Format `value` of the option `name` in the largest unit that divides it, as in ``64MiB``."""
    for suffix, factor in _SUFFIXES[unit_of(name)].items():
        if value > 0 and value % factor == 0:
            return f"{value // factor}{suffix}"
    return str(value)


def parse_amount(name: str, text: str, minimum: int) -> int:
    """Return `text` in the unit of the option `name`, or raise ValueError."""
    unit = unit_of(name)
    value = None
    if _INTEGER.fullmatch(text):
        value = Fraction(text)
    elif unit == "bytes":
        value = size_in_bytes(text)
    elif unit == "ms":
        value = duration_ms(text)
    if value is None or value.denominator != 1 or value < minimum:
        units = f", optionally with a unit as in {_EXAMPLES[unit]}" if unit in _EXAMPLES else ""
        raise ValueError(f"the option {name} must be an integer of at least {minimum}{units}")
    return int(value)


def parse_limits(words: Iterable[str]) -> dict[str, int]:
    """Return the values of ``NAME=VALUE`` arguments, or raise ValueError.

    >>> parse_limits(["leases-max=5", "session_idle_ms=2s"])
    {'leases_max': 5, 'session_idle_ms': 2000}
    """
    limits: dict[str, int] = {}
    for word in words:
        name, _, text = word.partition("=")
        name = name.replace("-", "_")
        if not name.isidentifier() or not text:
            raise ValueError(f"{word!r} is not NAME=VALUE, such as leases_max=200000")
        if name in limits:
            raise ValueError(f"{name} is given twice; give one value")
        try:
            limits[name] = parse_amount(name, text, 1)
        except ValueError as error:
            raise ValueError(f"{word!r} is invalid: {error}") from None
    return limits


def human_size(size_bytes: int) -> str:
    """Format a size with a decimal (SI) unit.

    >>> human_size(999), human_size(1_200_000), human_size(25_000_000_000)
    ('999 B', '1.2 MB', '25.0 GB')
    """
    size = float(size_bytes)
    for unit in _SIZES:
        if size < 1000 or unit == _SIZES[-1]:
            break
        size /= 1000
    return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
