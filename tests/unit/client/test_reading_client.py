"""Tests that reads with invalid arguments are rejected before anything is sent."""

from collections.abc import Awaitable, Callable

import pytest

from kvorum import AsyncClient, InvalidRequest
from kvorum._kv.reading import STALENESS_MS_MAX, as_staleness_ms
from tests.kit.cluster import UNREACHABLE

REFUSED: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "staleness of the future": lambda kv: kv.get("a", max_staleness=-1.0),
    "staleness that is no number": lambda kv: kv.get("a", max_staleness=float("nan")),
    "staleness without end": lambda kv: kv.get("a", max_staleness=float("inf")),
    "staleness beyond all bounds": lambda kv: kv.get_many(["a"], max_staleness=STALENESS_MS_MAX),
    "negative staleness of a view": lambda kv: kv.view(max_staleness=-1).__aenter__(),
    "two ways to name a range": lambda kv: kv.count("a", "b", prefix="c"),
}


@pytest.mark.parametrize("read", REFUSED.values(), ids=REFUSED.keys())
async def test_invalid_read_is_rejected_immediately(
    read: Callable[[AsyncClient], Awaitable[object]],
) -> None:
    async with AsyncClient(UNREACHABLE, timeout=0.2) as kv:
        with pytest.raises(InvalidRequest):
            await read(kv)


def test_staleness_below_one_millisecond_stays_bounded() -> None:
    assert [as_staleness_ms(seconds) for seconds in (0, 0.0001, 1.5)] == [0, 1, 1500]
