"""Objects that are meant for a `with` block, but are used without one."""

import pytest

from kvorum import JSON, Client


@pytest.fixture
def blocking(cluster):
    with Client(cluster.endpoints, timeout=30) as kv:
        yield kv


def test_blocking_watch_delivers_the_writes_before_its_first_read(blocking):
    blocking.put("k", "0")
    plain, typed, entered = (
        blocking.watch("k"),
        blocking.typed(JSON).watch("k"),
        blocking.watch("k"),
    )
    blocking.put("k", "1")
    assert [event.value for event in plain.present()] == [b"0"]
    assert (plain.next(30).value, typed.next(30).value) == (b"1", 1)
    with entered:
        assert entered.next(30).value == b"1"
        assert entered.next(0) is None
