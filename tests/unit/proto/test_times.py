"""The forms in which a time can be given."""

import random
import time
from datetime import UTC, date, datetime, timedelta, timezone

import pytest

from kvorum_proto.text.times import RelativeTime, from_microseconds, parse_time

NOON = [
    "2026-09-01 08:00",
    " 2026-09-01  8:00:00 EDT\n",
    "2026-09-01T08",
    "2026-09-01T12:00:00.000Z",
    "2026-09-01 12:00:00 UTC",
    "2026-09-01 14:00:00 +0200",
    "20260901T120000Z",
    "2026-W36-2T12:00Z",
    "1 Sept 2026, 14:00:00 CEST",
    "1 Sep 2026 at 05:00:00 GMT-7",
    "1 Sept 2026, 17:30:00 GMT+5:30",
    "@1788264000",
    "@1788264000.000000999",
]


@pytest.fixture(autouse=True)
def _new_york():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("text", NOON)
def test_absolute_time_is_parsed(text):
    assert parse_time(text) == datetime(2026, 9, 1, 12, tzinfo=UTC)
    assert not isinstance(parse_time(text), RelativeTime)


@pytest.mark.parametrize(("day", "days_ago"), [("", 0), ("today ", 0), ("Yesterday ", 1)])
def test_time_of_day_is_local(day, days_ago):
    before, found = date.today(), parse_time(f"{day}17:05")
    assert before <= found.date() + timedelta(days=days_ago) <= date.today()
    assert str(found.time()) == "17:05:00"


@pytest.mark.parametrize("day", ["", "2026-03-01 ", "yesterday "])
def test_mistyped_time_of_day_is_rejected(day):
    for clock in ("14.30", "14,30", "14:30.5", "14-05", "14:5", "25:00", "5:00 pm", "5:00 PST"):
        with pytest.raises(ValueError, match="is not a time"):
            parse_time(day + clock)


@pytest.mark.parametrize(
    "text", ["", "yesterday", "1430", "20260301", "2026-03-01+02:00", "@1788264000000", "10m"]
)
def test_incomplete_time_is_rejected(text):
    with pytest.raises(ValueError, match="is not a time"):
        parse_time(text)


def test_time_in_a_daylight_saving_change_is_not_guessed():
    with pytest.raises(ValueError, match=r"twice.*01:30:00-04:00 or .*01:30:00-05:00"):
        parse_time("2026-11-01 01:30")
    for skipped in ("2026-03-08 02:30", datetime(2026, 3, 8, 2, 30)):
        with pytest.raises(ValueError, match="does not exist"):
            parse_time(skipped)
    for second in ("2026-11-01 01:30 EST", datetime(2026, 11, 1, 1, 30, fold=1)):
        assert parse_time(second) == datetime(2026, 11, 1, 6, 30, tzinfo=UTC)


def test_random_printed_times_are_parsed_exactly():
    rng = random.Random(1)
    for _ in range(1000):
        time_us, zone = rng.randrange(1 << 52), timedelta(minutes=15 * rng.randint(-48, 56))
        moment = from_microseconds(time_us).astimezone(timezone(zone))
        for text in (
            moment.isoformat(),
            f"{moment:%Y%m%dT%H%M%S.%f%z}",
            f"{moment:%d %b %Y, %H:%M:%S.%f %Z}",
            f"{moment.astimezone():%Y-%m-%d %H:%M:%S,%f %Z}",
            f"@{time_us // 10**6}.{time_us % 10**6:06}",
        ):
            assert parse_time(text) == moment, text


def test_mutated_times_are_parsed_or_rejected_with_a_remedy():
    rng, errors = random.Random(2), []
    for _ in range(10_000):
        text = list(rng.choice([*NOON, "1h 30m ago"]))
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(text))
            text[start : start + rng.randint(0, 2)] = [rng.choice([*"019:.-+ TZ@²٣\0", "9" * 400])]
        try:
            moment = parse_time("".join(text))
        except ValueError as error:
            errors.append(str(error))
        else:
            assert parse_time(moment.isoformat()) == moment, text
    assert all("; give " in error for error in errors)
    assert 5000 < len(errors) < 9900
