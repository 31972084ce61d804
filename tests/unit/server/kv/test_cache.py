"""The cache of current rows is never stale, stays bounded and keeps hot rows."""

import random

import pytest

from kvorum_server.kv.versions.cache import ROW_OVERHEAD_BYTES, RowCache

NOT_CACHED = b"not cached"


@pytest.mark.parametrize("seed", range(20))
def test_cache_hit_returns_newest_row(seed: int) -> None:
    randomness = random.Random(seed)
    cache = RowCache(bytes_max=20 * ROW_OVERHEAD_BYTES)
    rows: dict[bytes, bytes | None] = {}
    answered = 0
    for step in range(2_000):
        key = b"%d" % randomness.randrange(30)
        match randomness.randrange(4):
            case 0:
                rows[key] = b"%d" % step
                cache.put(key, rows[key])
            case 1:
                rows[key] = None
                cache.put(key, None)
            case 2:
                rows.pop(key, None)
                cache.forget(key)
            case _:
                found = cache.find(key, NOT_CACHED)
                if found is not NOT_CACHED:
                    assert key in rows, f"seed {seed}: an invalidated row was returned"
                    assert found == rows[key], f"seed {seed}: a stale row was returned"
                    answered += 1
    assert answered > 50, "the cache must have hits"


def test_rows_that_are_used_outlive_those_that_are_not() -> None:
    cache = RowCache(bytes_max=100 * ROW_OVERHEAD_BYTES)
    cache.put(b"warm", b"1")
    cache.put(b"cold", b"1")
    for number in range(10_000):
        cache.put(b"%d" % number, b"")
        assert cache.find(b"warm", NOT_CACHED) == b"1"
    assert cache.find(b"cold", NOT_CACHED) is NOT_CACHED


def test_zero_size_cache_holds_at_most_one_row() -> None:
    cache = RowCache(bytes_max=0)
    cache.put(b"a", b"1")
    cache.put(b"b", b"1")
    assert cache.find(b"a", NOT_CACHED) is NOT_CACHED


def test_working_set_within_limit_stays_cached() -> None:
    keys = [b"%02d" % number for number in range(100)]
    cache = RowCache(bytes_max=len(keys) * (ROW_OVERHEAD_BYTES + 3))
    for key in keys + random.Random(1).choices(keys, k=1000) + keys:
        cache.put(key, b"v")
        cache.find(key)
    assert [cache.peek(key) for key in keys] == [b"v"] * 100
    cache.put(b"xx", b"v")
    assert [key for key in keys if cache.peek(key) is None] == [b"00"]
