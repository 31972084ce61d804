"""Large calls wait for admission."""

import asyncio

import pytest

from kvorum import Busy
from kvorum_server.api.backend.limits import Limits
from kvorum_server.config.options import Config

LARGE = Config().log_inflight_bytes_max


async def start(limits, connection, timeout=60):
    task = asyncio.create_task(limits.start_call(connection, LARGE, timeout))
    await asyncio.sleep(0)
    return task


async def test_waiting_calls_are_admitted_by_turns_of_their_connections():
    limits = Limits(Config())
    running, first, second, other = [await start(limits, name) for name in "aaab"]
    assert [task.done() for task in (running, first, second, other)] == [True, False, False, False]
    for connection, admitted, waiting in (("a", first, other), ("a", other, second)):
        limits.end_call(connection)
        await admitted
        assert not waiting.done()
    limits.end_call("b")
    await second


async def test_waiting_call_fails_at_its_deadline():
    limits = Limits(Config())
    await start(limits, "a")
    with pytest.raises(Busy):
        await limits.start_call("a", LARGE, 0.01)
    assert (limits._waiting, limits._waiting_bytes) == ({}, 0)


@pytest.mark.parametrize("is_admitted_first", [False, True])
async def test_cancelled_call_keeps_no_share(is_admitted_first):
    limits = Limits(Config())
    await start(limits, "a")
    waiting = await start(limits, "a")
    steps = [waiting.cancel, lambda: limits.end_call("a")]
    for step in reversed(steps) if is_admitted_first else steps:
        step()
    await asyncio.wait([waiting])
    assert (limits._calls.requests, limits._waiting) == (0, {})
