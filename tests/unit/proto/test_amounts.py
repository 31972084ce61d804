"""Every place that accepts a duration or a size uses the same grammar."""

import random
from datetime import UTC, datetime, timedelta

import click
import pytest

from kvorum_cli.commands.archive import follow
from kvorum_cli.commands.txn_text import parse
from kvorum_cli.settings import Seconds
from kvorum_proto.text.amounts import amount_of, parse_amount, parse_limits
from kvorum_proto.text.times import parse_time

DURATION_UNITS = [
    (604_800, ["w", "W", "week", "weeks"]),
    (86_400, ["d", "D", "day", "Days"]),
    (3600, ["h", "H", "hour", "hours"]),
    (60, ["min", "MIN", "minute", "minutes"]),
    (1, ["s", "S", "sec", "second", "seconds"]),
]


def keep(text):
    return follow.make_context("follow", ["archive", "--keep", text]).params["keep"]


def age(text):
    """Return the lowest and the highest number of seconds that `text` can have been parsed as."""
    before = datetime.now(UTC)
    moment = parse_time(f"{text} ago")
    return before - moment, datetime.now(UTC) - moment


PARSERS = [
    keep,
    lambda text: Seconds().convert(text, None, None),
    lambda text: parse(f'then\nput a 1 ttl "{text}"').then[0].ttl,
    lambda text: parse_amount("history_age_ms", text, 1) / 1000,
    lambda text: parse_limits([f"session_idle_ms={text}"])["session_idle_ms"] / 1000,
]


def check_duration(text, seconds):
    assert [parser(text) for parser in PARSERS] == [seconds] * len(PARSERS), text
    lowest, highest = age(text)
    assert lowest <= timedelta(seconds=seconds) <= highest, text


def test_random_durations_mean_the_same_everywhere():
    rng = random.Random(1)
    for _ in range(300):
        units = sorted(rng.sample(DURATION_UNITS, rng.randint(1, 4)), reverse=True)
        numbers = [rng.choice([rng.randint(1, 99), rng.randint(1, 99) / 4]) for _ in units]
        terms = list(zip(numbers, units, strict=True))
        space = rng.choice(["", " "])
        text = space.join(f"{number}{space}{rng.choice(names)}" for number, (_, names) in terms)
        check_duration(text, sum(number * factor for number, (factor, _) in terms))


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h30m", 5400), ("1H30M", 5400), ("1m30s", 90), ("1500ms", 1.5)]
)
def test_m_next_to_hours_or_seconds_means_minutes(text, seconds):
    check_duration(text, seconds)


@pytest.mark.parametrize("text", ["1M", "1.5 M", "6m15d", "1m 2w", "1M12h"])
def test_possible_months_are_rejected_everywhere(text):
    for parser in (*PARSERS, age):
        with pytest.raises((ValueError, click.BadParameter), match="minutes or months"):
            parser(text)


@pytest.mark.parametrize("text", ["6m", "1.5m", "6 m", "6m12h"])
def test_leading_m_is_rejected_only_as_a_retention(text):
    assert 90 <= Seconds().convert(text, None, None) < 86_400
    with pytest.raises(click.BadParameter, match="minutes or months"):
        keep(text)


def test_random_sizes_are_parsed_exactly():
    rng = random.Random(2)
    for _ in range(300):
        power = rng.randint(1, 4)
        suffix, base = rng.choice([("i", 1024), ("iB", 1024), ("B", 1000)])
        eighths = rng.randint(1, 9999)
        text = rng.choice([str, str.lower])(f"{eighths / 8}{' KMGT'[power]}{suffix}")
        size = parse_amount("log_bytes_max", text, 1)
        assert size == eighths * base**power // 8, text
        assert parse_amount("log_bytes_max", amount_of("log_bytes_max", size), 1) == size


@pytest.mark.parametrize("text", ["512M", "1G", "1Gi512Mi", "0.5B", "1h", "Mi", "9" * 19 + "B"])
def test_unclear_size_is_rejected(text):
    with pytest.raises(ValueError, match="with a unit as in 64KiB"):
        parse_amount("log_bytes_max", text, 1)
