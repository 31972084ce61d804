"""Parses and formats the values of numeric options, such as ``64MiB`` and ``10min``."""

import re
from collections.abc import Iterable, Mapping
from fractions import Fraction

_AMOUNT = re.compile(r"(-?[0-9]{1,18}(?:\.[0-9]{1,9}(?= ?[A-Za-z]))?) ?([A-Za-z]*)")
_SUFFIXES: Mapping[str, Mapping[str, int]] = {
    "bytes": {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10},
    "ms": {"h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
    "us": {},
    "ticks": {},
    "number": {},
}
"""The suffixes for output and their factors, largest first."""
_INPUT_SUFFIXES: Mapping[str, Mapping[str, int]] = {
    **_SUFFIXES,
    "bytes": {**_SUFFIXES["bytes"], "GB": 10**9, "MB": 10**6, "kB": 10**3, "B": 1},
    "ms": {"d": 86_400_000, **_SUFFIXES["ms"], "m": 60_000},
}
_SIZES = ("B", "kB", "MB", "GB", "TB")


def unit_of(name: str) -> str:
    """Return the unit of an option: bytes, ms, us, ticks, or number for plain counts.

    >>> unit_of("log_bytes_max"), unit_of("sessions_max")
    ('bytes', 'number')
    """
    return next((word for word in name.split("_") if word in _SUFFIXES), "number")


def amount_of(name: str, value: int) -> str:
    """Format `value` for the numeric option `name` in the largest unit that divides it evenly, for
    example ``64MiB``.
    """
    for suffix, factor in _SUFFIXES[unit_of(name)].items():
        if value > 0 and value % factor == 0:
            return f"{value // factor}{suffix}"
    return str(value)


def parse_amount(name: str, text: str, minimum: int) -> int:
    """Return `text` in the unit of the option `name`, or raise ValueError."""
    unit = unit_of(name)
    suffixes = _INPUT_SUFFIXES[unit]
    # Sizes ignore case. Times do not, because "M" could mean months.
    fold = str.lower if unit == "bytes" else str
    factors = {"": 1} | {fold(suffix): factor for suffix, factor in suffixes.items()}
    amount = _AMOUNT.fullmatch(text)
    factor = factors.get(fold(amount[2])) if amount else None
    value = Fraction(amount[1]) * factor if amount and factor else None
    if value is None or value.denominator != 1 or value < minimum:
        with_suffix = f", optionally with a unit ({', '.join(suffixes)})" if suffixes else ""
        raise ValueError(f"the option {name} must be an integer of at least {minimum}{with_suffix}")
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
