"""Tests for paged scans over one or many groups, in both directions, with and without a limit."""

import random
from collections.abc import AsyncIterator

import pytest

from kvorum import Item, ScanResult
from kvorum._core.scan import Paged, items
from kvorum_proto.command_pb2 import Query


def item(key: bytes) -> Item:
    return Item(key, b"", 1, 1, 1)


@pytest.mark.parametrize("seed", range(100))
async def test_a_scan_shows_every_key_once_and_in_order(seed: int) -> None:
    chance = random.Random(seed)
    reverse, limit, page_size = chance.random() < 0.5, chance.choice([0, 1, 7, 30]), 3
    groups: dict[int, list[bytes]] = {group: [] for group in range(chance.randint(1, 5))}
    keys = [b"%03d" % number for number in range(chance.randint(0, 60))]
    for key in keys:
        groups[chance.choice(list(groups))].append(key)

    async def read_page(group: int, query: Query) -> ScanResult:
        start, end = query.range.key, query.range.range_end
        found = sorted((key for key in groups[group] if start <= key < end), reverse=reverse)
        page = tuple(item(key) for key in found[:page_size])
        after = found[page_size : page_size + 1]
        return ScanResult(7, page, len(page), b"".join(after))

    wanted = sorted(keys, reverse=reverse)
    query = Query()
    query.range.key, query.range.range_end, query.range.reverse = b"0", b"9", reverse
    assert [one.key async for one in items(read_page, tuple(groups), query, limit)] == (
        wanted[:limit] if limit else wanted
    )


async def test_paged_supports_async_iterator_protocol() -> None:
    async def pages() -> AsyncIterator[list[int]]:
        yield [1, 2]
        yield [3, 4]

    numbers = Paged(pages())
    assert await anext(numbers) == 1
    assert [number async for number in numbers] == [2, 3, 4]
    early = Paged(pages())
    async for number in early:
        assert number == 1
        break
    await early.aclose()
    assert [number async for number in early] == []
