"""``run_transaction`` by itself: when it gives up, and what it says then."""

import asyncio

import pytest

from kvorum import AsyncClient, Conflict, DeadlineExceeded
from kvorum._transactions.transactions import Transaction
from tests.kit.cluster import NOBODY


async def test_a_late_step_has_what_is_left_of_the_time() -> None:
    left: list[float] = []

    async def look(t: Transaction) -> None:
        await asyncio.sleep(0.05)
        left.append(t._timeout)

    async with AsyncClient(NOBODY) as kv:
        await kv.run_transaction(look, timeout=1.0)
    assert 0.0 < left[0] <= 0.95


async def test_who_runs_out_of_time_hears_what_was_in_the_way() -> None:
    attempts = 0

    async def come_too_late(_: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            raise Conflict("others were faster", None)
        await asyncio.sleep(0.2)
        raise DeadlineExceeded("get was not answered")

    async with AsyncClient(NOBODY) as kv:
        with pytest.raises(Conflict, match="others were faster") as refused:
            await kv.run_transaction(come_too_late, timeout=0.2)
        assert isinstance(refused.value.__cause__, DeadlineExceeded)
        with pytest.raises(DeadlineExceeded):
            await kv.run_transaction(come_too_late, timeout=0.1)
