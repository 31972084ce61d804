"""Objects that are meant for a `with` block, but are used without one."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import JSON, Client, InvalidRequest
from tests.kit.cluster import eventually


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


@pytest.mark.parametrize("is_typed", [False, True])
def test_blocking_view_loads_on_first_use_by_several_threads(blocking, is_typed):
    view = (blocking.typed(JSON) if is_typed else blocking).view(prefix="config/")
    blocking.put("config/a", "1")
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(len, [view] * 4)) == [1] * 4
    blocking.put("config/b", "2")
    view.wait_for()
    assert list(view.keys()) == [b"config/a", b"config/b"]
    with view:
        assert len(view) == 2
    assert list(view.changes()) == []
    assert len(view) == 2


async def test_blocking_view_is_updated_until_it_is_dropped(blocking):
    view = blocking.view(prefix="config/")
    original, changes = view._original, view.changes()
    del view
    gc.collect()
    next(changes)
    blocking.put("config/a", "1")
    assert any("config/a" in original for _ in changes)
    del changes
    gc.collect()

    async def is_closed():
        return original._follower.done()

    await eventually(is_closed, "the view is closed")


async def test_async_view_that_was_not_entered_raises(kv):
    for view in (kv.view(prefix="config/"), kv.typed(JSON).view(prefix="config/")):
        assert "0 items" in repr(view)
        for use in (len, dict, lambda view: view.get("config/a"), lambda view: view.stale_for):
            with pytest.raises(InvalidRequest, match="async with"):
                use(view)
        for waiting in (view.wait_for(), anext(view.changes())):
            with pytest.raises(InvalidRequest, match="async with"):
                await asyncio.wait_for(waiting, 30)


def test_bare_join_warns_at_its_line(blocking):
    party = blocking.party("workers")
    with pytest.warns(RuntimeWarning, match="did not join") as warned:
        party.join("10.0.0.1")
    assert warned[0].filename == __file__
    presence = party.join("10.0.0.1")
    assert party.members() == ()  # a service may prepare its presence before it is ready
    with presence:
        assert len(party.members()) == 1
